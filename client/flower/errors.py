"""Why an app cannot run."""


class Unsupported(BaseException):
    """Running again would not help. The text holds none of the site's data.

    It is no `Exception`, so that it passes through an app's own handlers.
    """
