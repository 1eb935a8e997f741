"""An OpenAI-compatible embedding service that checks keys. Its vectors have no meaning."""

import hashlib

from aiohttp import web


class EmbeddingService:
    """Run it with `http_service.serving(service.handle)`."""

    def __init__(self, key: str) -> None:
        self.keys = {key}
        self.texts: list[str] = []  # all that it has embedded
        self.rejected = 0  # requests with another key

    async def handle(self, request: web.Request) -> web.Response:
        if request.headers.get("Authorization", "").removeprefix("Bearer ") not in self.keys:
            self.rejected += 1
            return web.Response(status=401)
        texts = (await request.json())["input"]
        self.texts.extend(texts)
        data = [
            {"index": index, "embedding": list(hashlib.sha256(text.encode()).digest())}
            for index, text in enumerate(texts)
        ]
        return web.json_response({"data": data})
