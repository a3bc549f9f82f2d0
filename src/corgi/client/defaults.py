"""Default arguments that can be distinguished from the same value passed by the caller."""


class DefaultText(str):
    """A string that is compared with ``is``. Signatures and documentation show it as an ordinary string."""

    __slots__ = ()


class DefaultNumber(int):
    """The same for an integer."""

    __slots__ = ()
