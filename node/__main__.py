"""python -m shoal.node is the same as the shoal command."""

import sys

from shoal.cli.entry import main

sys.exit(main())
