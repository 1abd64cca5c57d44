"""The exceptions of an analysis."""

from shoal.tables.errors import InputError


class AnalysisError(InputError):
    """An analysis cannot be done. The message is one line, which every member may read."""


class SiteError(Exception):
    """A site's data does not fit the request or the site's policy.

    Attributes:
        shared: For the other members. It names the column and the kind of fault, but no value,
            path or count.
        local: For the site's operator. It may quote values and paths.
    """

    def __init__(self, shared: str, local: str = "") -> None:
        super().__init__(shared)
        self.shared = shared
        self.local = local or shared
