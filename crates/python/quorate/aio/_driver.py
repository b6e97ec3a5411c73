"""Waits for native calls in an event loop."""

import asyncio
import functools
import itertools
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from .._errors import translate
from .._native import Call, Failure, Port

P = ParamSpec("P")
T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])


class Dispatcher:
    """Wakes the tasks of one loop, which keeps it alive until the loop is closed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # The reference keeps the loop's id from being reused.
        self.loop = loop
        self.port, self.ids = Port(), itertools.count()
        self.waiting: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.port.fileno(), self.wake)

    def wake(self) -> None:
        for call_id in self.port.drain():
            future = self.waiting.get(call_id)
            if future is not None and not future.done():
                future.set_result(None)


_dispatchers: WeakValueDictionary[int, Dispatcher] = WeakValueDictionary()


async def run(call: Call[T]) -> T:
    try:
        loop = asyncio.get_running_loop()
        dispatcher = _dispatchers.get(id(loop))
        if dispatcher is None:
            dispatcher = _dispatchers[id(loop)] = Dispatcher(loop)
        call_id = next(dispatcher.ids)
        future = dispatcher.waiting[call_id] = loop.create_future()
        try:
            call.notify(dispatcher.port, call_id)
            await future
        finally:
            del dispatcher.waiting[call_id]
        return call.result()
    except Failure as failure:
        raise translate(failure) from None
    except BaseException:
        call.cancel()
        raise


class Opening(Coroutine[Any, Any, Resource]):
    """A coroutine whose result can also be entered with `async with`."""

    def __init__(self, coroutine: Coroutine[Any, Any, Resource]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, Resource]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> Resource:
        self._resource = await self._coroutine
        await self._resource.__aenter__()
        return self._resource

    async def __aexit__(self, *exception: Any) -> None:
        await self._resource.__aexit__(*exception)


def opens(function: Callable[P, Coroutine[Any, Any, Resource]]) -> Callable[P, Opening[Resource]]:
    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> Opening[Resource]:
        return Opening(function(*args, **kwargs))

    return wrapper
