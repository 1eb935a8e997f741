"""Generated cards with their vectors, and an embedding service for them: `python -m bench.fleet.catalog CARDS PORT`

A card has a description of two sentences and a skill with a third, all from the labelled cards, and so two vectors. A model would
need hours for a million cards. So the default model embeds each sentence and word once, and the vector of a text is the sum of
those of its sentences and, with less weight, of the words in its names. The model itself embeds all other texts, such as queries.
"""

import random
import re
import sys
from functools import cache
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
from aiohttp import web

from bench.discovery import read
from bench.systems import HOST
from broker_node.registry.embedding import Vectors, unit
from broker_node.registry.multilingual import LocalModel
from broker_node.registry.ranking import meaning, query_texts

WORD_WEIGHT: Final = 0.3
TEAMS: Final = 50
QUERIES: Final = 300
_CARDS_PER_PRODUCT: Final = 20_000
_NUMBER: Final = re.compile(r"[a-z]+ [a-z]+ (\d+): ")  # the beginning of both texts of a card


def sentences_of(cards: list[dict[str, Any]]) -> list[str]:
    """The first sentences of descriptions and skills, without bars, which separate them later."""
    texts = [part["description"] for card in cards for part in (card, *card.get("skills", ()))]
    first = [re.split(r"(?<=[.!?])\s|\n", text.strip())[0].strip() for text in texts if text]
    return sorted({text.replace("|", " ").rstrip(".!?") for text in first if 15 < len(text) < 300})


class Catalog:
    """The same cards in every process."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.sentences = sentences_of(read("cards.jsonl"))
        self.words = sorted(
            {word.lower() for text in self.sentences for word in re.findall(r"[A-Za-z]{4,}", text)}
        )
        draw = np.random.default_rng(4)
        self.sentences_of = draw.integers(len(self.sentences), size=(count, 3))
        self.words_of = draw.integers(len(self.words), size=(count, 3))
        self.queries = random.Random(1).sample(
            [each["query"] for each in read("queries.jsonl")], QUERIES
        )

    def name(self, number: int) -> str:
        first, second, _ = self.words_of[number].tolist()
        return f"{self.words[first]}-{self.words[second]}-{number}"

    def body(self, number: int) -> dict[str, Any]:
        """Of a REGISTER."""
        first, second, third = (self.sentences[each] for each in self.sentences_of[number].tolist())
        name, skill = self.name(number), self.words[self.words_of[number, 2]]
        card = {
            "name": name,
            "description": f"{first} | {second}",
            "skills": [{"name": skill, "description": third}],
        }
        return {
            "name": name,
            "mailbox": f"agents.a{number}",
            "agent_card": card,
            "tags": [f"team{number % TEAMS}"],
        }


class CatalogModel:
    """The vectors of a catalog, and the exact search in them."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        model = LocalModel()
        self._sentences = model.embed(catalog.sentences)
        self._words = WORD_WEIGHT * model.embed(catalog.words)
        self._embed_other = cache(lambda text: model.embed([text])[0])

    def prepare_queries(self) -> None:
        """Embed the queries in advance, so that the times of searches exclude the model."""
        for query in self._catalog.queries:
            self.embed(query_texts(query))

    def embed(self, texts: list[str]) -> Vectors:
        matches = [_NUMBER.match(text) for text in texts]
        descriptions, skills = self._vectors(
            np.asarray([int(each[1]) if each else 0 for each in matches])
        )
        vectors = np.where([["|" in text] for text in texts], descriptions, skills)
        for row, text in enumerate(texts):
            if not matches[row]:
                vectors[row] = self._embed_other(text)
        return vectors

    def nearest(self, queries: list[str], count: int) -> list[list[int]]:
        """The numbers of the best cards for each query with `mode: semantic`."""
        groups = [self.embed(query_texts(query)) for query in queries]
        joined, ends = np.concatenate(groups), np.cumsum([len(each) for each in groups])
        scores = np.empty((len(queries), self._catalog.count), np.float32)
        for start in range(0, self._catalog.count, _CARDS_PER_PRODUCT):
            stop = min(start + _CARDS_PER_PRODUCT, self._catalog.count)
            descriptions, skills = self._vectors(np.arange(start, stop))
            best = np.maximum(joined @ descriptions.T, joined @ skills.T)
            scores[:, start:stop] = [meaning(each.T) for each in np.split(best, ends[:-1])]
        return [np.argpartition(each, -count)[-count:].tolist() for each in scores]

    def _vectors(self, numbers: npt.NDArray[np.int64]) -> tuple[Vectors, Vectors]:
        first, second, third = self._sentences[self._catalog.sentences_of[numbers].T]
        words = self._words[self._catalog.words_of[numbers].T]
        name = words[0] + words[1]
        return unit(name + first + second), unit(name + words[2] + third)


def serve(model: CatalogModel, port: int) -> None:
    """Prints `ready`, and runs until a signal ends it. `/nearest` is the exact search."""
    model.prepare_queries()

    async def embeddings(request: web.Request) -> web.Response:
        vectors = model.embed(msgspec.json.decode(await request.read())["input"])
        rows = np.rint(10_000 * vectors).astype(np.int64).tolist()  # brokers normalise them
        return web.Response(
            body=msgspec.json.encode(
                {"data": [{"index": at, "embedding": row} for at, row in enumerate(rows)]}
            )
        )

    async def nearest(request: web.Request) -> web.Response:
        return web.json_response(model.nearest(**await request.json()))

    application = web.Application()
    application.add_routes([web.post("/embeddings", embeddings), web.post("/nearest", nearest)])
    web.run_app(
        application,
        host=HOST,
        port=port,
        access_log=None,
        print=lambda _: print("ready", flush=True),
    )


if __name__ == "__main__":
    serve(CatalogModel(Catalog(int(sys.argv[1]))), int(sys.argv[2]))
