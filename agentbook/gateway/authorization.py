"""Dependencies of the routes: the book, and the authorized caller."""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Request
from fastapi.dependencies.models import Dependant
from fastapi.routing import APIRoute
from fastapi.security import HTTPBearer

from agentbook.book import Book
from agentbook.gateway.problems import Refused
from agentbook.gateway.tokens import CALLER, Grant, Right

_BEARER = HTTPBearer(
    scheme_name="token",
    description="The value after `#token=` in a link from `agentbook serve` or `agentbook token`.",
    auto_error=False,
)


def one_per_app[T](make: Callable[[Book], T]) -> Callable[[Request], Coroutine[Any, Any, T]]:
    """Return a dependency whose value is created on first use, because a mounted app has no lifespan events."""

    async def shared(request: Request) -> T:
        state = request.app.state
        if make not in state.shared:
            state.shared[make] = make(state.book)
        return state.shared[make]

    return shared


def no_token() -> Refused:
    hint = "Open the link that `agentbook serve` prints, or send its token as `Authorization: Bearer TOKEN`."
    return Refused(401, "unauthorized", "A token is required.", hint)


def require(caller: Grant, right: Right, run: str | None = None) -> None:
    """Raise a 403 if the caller lacks the right, or if the token is restricted to another run."""
    if not caller.may(right):
        hint = f"Ask the book's owner to create one with `agentbook token NAME --for {right}`."
        raise Refused(
            403, "forbidden", f"This requires a token for `{right}`, but yours is for `{caller.right}`.", hint
        )
    if run is not None and not caller.sees(run):
        raise Refused(
            403, "forbidden", f"Your token is only for run {caller.run}.", "Ask the book's owner for another."
        )


@dataclass(frozen=True)
class Needs:
    """A dependency that returns the caller's `Grant`, after checking that it allows `right` and the run in the URL."""

    right: Right

    async def __call__(self, request: Request, _: Annotated[object, Depends(_BEARER)]) -> Grant:
        caller = request.scope.get(CALLER)
        if caller is None:
            raise no_token()
        require(caller, self.right, request.path_params.get("run"))
        return caller


def check_closed(router: APIRouter) -> None:
    """Raise `TypeError` for a route that neither requires a right nor is `PUBLIC`, so that none is open by mistake."""

    def declares_access(part: Dependant) -> bool:
        return isinstance(part.call, Needs) or part.call is _public or any(map(declares_access, part.dependencies))

    for route in router.routes:
        if not (isinstance(route, APIRoute) and declares_access(route.dependant)):
            raise TypeError(f"{route} does not declare which right it needs")


async def _book(request: Request) -> Book:
    return request.app.state.book


async def _public() -> None:
    pass


TheBook = Annotated[Book, Depends(_book)]
MayChat = Annotated[Grant, Depends(Needs("chat"))]
MayRead = Annotated[Grant, Depends(Needs("read"))]
MayTalk = Annotated[Grant, Depends(Needs("talk"))]
MayRun = Annotated[Grant, Depends(Needs("run"))]
MayWork = Annotated[Grant, Depends(Needs("work"))]

PUBLIC = Depends(_public)
"""The dependency that marks a GET route as needing no token."""
