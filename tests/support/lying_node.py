"""`shoal` as a member that adds up its slice of every secure sum wrongly."""

import random
import sys

from shoal.aggregation.rules.sliced_sender import SlicedSender
from shoal.cli.entry import main
from tests.aggregation.sliced.liars import make_liar

if __name__ == "__main__":
    create = SlicedSender.__init__

    def lying(sender, *given, **options):
        create(sender, *given, **options)
        make_liar(sender, lambda: "slice", random.Random(0))

    SlicedSender.__init__ = lying
    sys.exit(main())
