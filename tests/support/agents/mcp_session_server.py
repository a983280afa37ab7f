"""The SDK's HTTP server, behind a front that allows only the protocol with sessions, issues tokens and injects faults.

The arguments are a port and a folder. The server notes what it does in the file `log`, and obeys these files:

- `token`: the only access token that is valid. Without the file, none is needed.
- `fault`: what happens to the next call of `charge`, such as `refuse 404`, `lose 502` or `resume 401`.
- `listing`: the status for every request to list the tools.
- `unknown`: the status for an unknown session, in place of 404.
"""

import asyncio
import sys
import uuid
from pathlib import Path

import uvicorn
from mcp.server.mcpserver import MCPServer
from mcp_types import ToolAnnotations
from mcp_types.version import MODERN_PROTOCOL_VERSIONS
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

PORT, FOLDER = int(sys.argv[1]), Path(sys.argv[2])
ORIGIN = f"http://127.0.0.1:{PORT}"
server = MCPServer("shop")


def note(line):
    with (FOLDER / "log").open("a") as log:
        print(line, file=log)


def read(name):
    file = FOLDER / name
    return file.read_text() if file.exists() else ""


@server.tool(annotations=ToolAnnotations(read_only_hint=True))
def search() -> str:
    return "found"


@server.tool()
def charge(card: str) -> str:
    note(f"charge {card}")
    return "charged"


@server.tool()
async def hold() -> str:
    note("hold")
    while not read("release"):  # noqa: ASYNC110 - another process writes the file
        await asyncio.sleep(0.01)
    return "released"


sdk = server.streamable_http_app(streamable_http_path="/s3cret/mcp")


async def authorize(request):
    """Answer a request to the authorization server."""
    if request.url.path == "/token":
        if read("token") == "revoked":
            return JSONResponse({"error": "invalid_client", "error_description": "s3cret"}, 401)
        note((await request.form())["grant_type"])
        token = f"s3cret-{uuid.uuid4().hex}"
        (FOLDER / "token").write_text(token)
        return JSONResponse({"access_token": token, "token_type": "Bearer", "refresh_token": "s3cret"})
    if "oauth-protected-resource" in request.url.path:
        return JSONResponse({"resource": ORIGIN, "authorization_servers": [ORIGIN]})
    endpoints = {"authorization_endpoint": f"{ORIGIN}/authorize", "token_endpoint": f"{ORIGIN}/token"}
    return JSONResponse({"issuer": ORIGIN, "response_types_supported": ["code"], **endpoints})


def fail(fault):
    kind, status = fault.split()
    (FOLDER / "fault").unlink()
    if kind != "refuse":
        note("charge lost")
    if kind == "resume":
        return Response(f"id: {status}\nretry: 1\ndata:\n\n", media_type="text/event-stream")
    return Response(status_code=int(status))


async def intercept(request, body):
    """Return the front's own response, or None to let the SDK answer."""
    if not request.url.path.startswith("/s3cret"):
        return await authorize(request)
    if read("token") and request.headers.get("authorization") != f"Bearer {read('token')}":
        return Response(status_code=401, headers={"www-authenticate": 'Bearer error="invalid_token"'})
    if request.headers.get("mcp-protocol-version") in MODERN_PROTOCOL_VERSIONS:
        return Response(status_code=400)
    if "last-event-id" in request.headers:
        return Response(status_code=int(request.headers["last-event-id"]))
    if b'"charge"' in body and read("fault"):
        return fail(read("fault"))
    if b'"tools/list"' in body and read("listing"):
        return Response(status_code=int(read("listing")))
    if b'"initialize"' in body:
        note("session")
    if request.method == "DELETE":
        note("end")
    return None


async def front(scope, receive, send):
    if scope["type"] != "http":
        return await sdk(scope, receive, send)
    request = Request(scope, receive)
    body = await request.body()
    unread = [{"type": "http.request", "body": body}]

    async def receive_again():
        return unread.pop() if unread else await receive()

    async def send_changed(message):
        if message.get("status") == 404 and read("unknown"):
            message["status"] = int(read("unknown"))
        await send(message)

    app = await intercept(request, body) or sdk
    return await app(scope, receive_again, send_changed)


uvicorn.run(front, host="127.0.0.1", port=PORT, log_level="error")
