"""A minimal HTTP client for the health and metrics server."""

import trio


async def exchange(port: int, request: bytes) -> bytes:
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    async with stream:
        await stream.send_all(request)
        answer = b""
        with trio.fail_after(30):
            try:
                while data := await stream.receive_some(65_536):
                    answer += data
            except trio.BrokenResourceError:
                pass
        return answer


def get(path: str, method: str = "GET") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode()
