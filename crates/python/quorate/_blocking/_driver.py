"""Waits for native calls in a thread."""

from typing import TypeVar

from .._errors import translate
from .._native import Call, Failure

T = TypeVar("T")


def run(call: Call[T]) -> T:
    try:
        while not call.wait():
            pass
        return call.result()
    except Failure as failure:
        raise translate(failure) from None
    except BaseException:
        call.cancel()
        raise
