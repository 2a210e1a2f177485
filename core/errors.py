"""The tree of errors: what may have happened is the first thing an error says.

``Rejected`` is definite: the operation did not happen and will not happen. ``OutcomeUnknown`` is
indefinite: it may have happened, may still happen, or never. ``Corruption`` says that what was stored
cannot be trusted, so the node stops. A history marks an operation fail, info or nothing by these three.
"""

__all__ = ["CannotApply", "Corruption", "OutcomeUnknown", "Rejected", "TercetError"]


class TercetError(Exception):
    """Base of all errors raised on purpose.

    Example::

        try:
            await db.put("greeting", "hello")
        except tercet.TercetError as error:
            print("the cluster does not answer:", error)
    """


class Rejected(TercetError):
    """The operation did not happen and will not happen; the state is as before.

    Example::

        try:
            await db.put("", "a key may not be empty")
        except tercet.Rejected as error:
            assert "key is not provided" in str(error)
    """


class OutcomeUnknown(TercetError):
    """The operation may have happened; a retry may apply it twice.

    Example::

        try:
            await db.put("orders/7", "paid")
        except tercet.OutcomeUnknown:
            if await db.get("orders/7") != "paid":  # it may still come
                raise
    """


class CannotApply(TercetError):
    """This member lacks the code or the resources to apply an entry. It must stop; its data is intact."""


class Corruption(TercetError):
    """Stored bytes cannot be trusted; the node must stop and say which file and offset."""
