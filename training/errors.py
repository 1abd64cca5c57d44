"""The exception for errors that a user can fix.

A wrong path, too little data or a diverging learning rate raises a TrainingError, whose one-line
message says what is wrong, where, and what to do. Bugs raise AssertionError.
"""


class TrainingError(ValueError):
    """Training cannot start or continue; the message is one line for the user."""
