"""The exceptions for input that a user can fix."""


class InputError(ValueError):
    """A file, setting or request cannot be used; the message is one line for the user."""


class TableError(Exception):
    """A site's table cannot be read as requested.

    Attributes:
        shared: For the other sites. It names the column, the kind of fault and the line to add to
            a dictionary or mapping, but no cell's value, path, line or count.
        local: For the site's operator. It may quote all of these.
    """

    def __init__(self, shared: str, local: str = "") -> None:
        super().__init__(shared)
        self.shared = shared
        self.local = local or shared
