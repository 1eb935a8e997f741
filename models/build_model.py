"""Makes the files of the package from the published weights of paraphrase-multilingual-MiniLM-L12-v2.

The published model has 471 MB, most of it a table with one row for each of 250,000 pieces of words. The files are a
seventh of this, and the broker reads only the rows that it needs:

    pieces.npy, scores.npy        the vocabulary (broker_node/registry/unigram.py)
    embeddings.npy, scales.npy    the table with 4 bits for each number; each group of GROUP numbers has a scale
    model.onnx                    the twelve layers with 7-bit weights, and `projection.npz`, which maps the vectors into the
                                  space of all-MiniLM-L6-v2 (fit_projection.py)

The same input gives the same bytes on every machine, so mq9 can compare the files with their SHA-256.
"""

import hashlib
import importlib.util
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from huggingface_hub import constants, hf_hub_download
from onnx import TensorProto, helper, numpy_helper

FOLDER = Path(__file__).parent
REPOSITORY = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
REVISION = "e8f8c211226b894fcb81acc59f3b34ba3efd5f42"
SHA256 = {
    "model.safetensors": "eaa086f0ffee582aeb45b36e34cdd1fe2d6de2bef61f8a559a1bbc9bd955917b",
    "tokenizer.json": "2c3387be76557bd40970cec13153b3bbf80407865484b209e655e5e4729076b8",
}
TRIES = 5
GROUP = 64
LAYERS, HEADS, SIZE = 12, 12, 384
TOKENS_MAX = 128
# Mapped vectors are less similar to others than those of MiniLM. This compensates it where both occur in one ranking.
LENGTH = np.float32(1.12)
START, END, UNKNOWN, MASK = 0, 2, 3, 250_001  # rows of the published table

constants.HF_HUB_DISABLE_TELEMETRY = True  # mq9 sends no telemetry, also not while it is installed
# A huge timeout stands for none. httpcore2 2.19 passes it to epoll, whose limit is 24 days.
constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, 86_400)
constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, 86_400)


def download(name: str) -> Path:
    """The client keeps files in its cache, and continues incomplete ones."""
    for attempt in range(1, TRIES + 1):
        try:
            path = Path(
                hf_hub_download(
                    REPOSITORY, name, revision=REVISION, force_download=attempt == TRIES
                )
            )
        except Exception as failure:
            if attempt == TRIES:
                raise
            print(f"{name}: {failure}; trying again", file=sys.stderr)
            continue
        with path.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() == SHA256[name]:
                return path
    raise SystemExit(f"{name} is not the file of revision {REVISION} (SHA-256 differs)")


def read_weights(path: Path) -> dict[str, Any]:
    """The arrays of a safetensors file: the length of a JSON header, the header, and the numbers."""
    data = np.memmap(path, np.uint8, "r")
    start = 8 + int(data[:8].view("<u8")[0])
    header = json.loads(bytes(data[8:start]))
    header.pop("__metadata__", None)
    arrays = {}
    for name, entry in header.items():
        first, last = entry["data_offsets"]
        if entry["dtype"] == "F32":
            arrays[name] = data[start + first : start + last].view("<f4").reshape(entry["shape"])
    return arrays


def write_table(folder: Path, vocabulary: list[tuple[str, float]], table: Any) -> None:
    """Write the vocabulary and the embeddings, sorted by the hash of the piece."""
    spec = importlib.util.spec_from_file_location(
        "unigram", FOLDER.parent / "broker_node" / "registry" / "unigram.py"
    )
    assert spec is not None
    assert spec.loader is not None
    # `import mq9` needs packages that an isolated build does not have
    unigram = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(unigram)
    rows = np.array([row for row in range(len(vocabulary)) if row > UNKNOWN and row != MASK])
    pieces = np.array(
        [
            unigram.hashes(unigram.code_points(vocabulary[row][0]), len(vocabulary[row][0]))[0]
            for row in rows
        ]
    )
    order = np.argsort(pieces)
    np.save(folder / "pieces.npy", pieces[order])
    np.save(
        folder / "scores.npy", np.array([vocabulary[row][1] for row in rows[order]], np.float32)
    )
    groups = table[[*rows[order], START, END, UNKNOWN]].reshape(-1, SIZE // GROUP, GROUP)
    scales = (np.abs(groups).max(axis=2) / np.float32(7.5)).astype(np.float16)
    levels = (
        np.floor(groups / np.maximum(scales.astype(np.float32), 1e-8)[:, :, np.newaxis])
        .clip(-8, 7)
        .astype(np.int8)
        + 8
    )
    levels = levels.astype(np.uint8).reshape(len(groups), SIZE)
    np.save(folder / "embeddings.npy", levels[:, ::2] | levels[:, 1::2] << 4)
    np.save(folder / "scales.npy", scales)


class Graph:
    """Collects the operations and constants of an ONNX model."""

    def __init__(self, weights: dict[str, Any]) -> None:
        self.weights = weights
        self.nodes: list[Any] = []
        self.constants: list[Any] = []

    def constant(self, value: Any) -> str:
        name = f"c{len(self.constants)}"
        self.constants.append(numpy_helper.from_array(np.ascontiguousarray(value), name))
        return name

    def apply(self, operation: str, *inputs: str, outputs: int = 1, **attributes: Any) -> Any:
        names = [f"n{len(self.nodes)}_{index}" for index in range(outputs)]
        self.nodes.append(helper.make_node(operation, list(inputs), names, **attributes))
        return names[0] if outputs == 1 else names

    def norm(self, x: str, name: str) -> str:
        scale, bias = (self.constant(self.weights[f"{name}.{part}"]) for part in ("weight", "bias"))
        return str(self.apply("LayerNormalization", x, scale, bias, axis=-1, epsilon=1e-12))

    def linear(self, x: str, *names: str) -> str:
        """x * weights + bias. The weights have 7 bits, because on some processors products of 8 bits overflow."""
        matrix = np.concatenate([self.weights[f"{name}.weight"] for name in names]).T
        bias = np.concatenate([self.weights[f"{name}.bias"] for name in names])
        scale = np.abs(matrix).max(axis=0) / np.float32(63)
        quantized, x_scale, x_zero = self.apply("DynamicQuantizeLinear", x, outputs=3)
        product = self.apply(
            "MatMulInteger",
            quantized,
            self.constant(np.rint(matrix / scale).astype(np.int8)),
            x_zero,
        )
        product = self.apply("Cast", product, to=TensorProto.FLOAT)
        product = self.apply("Mul", product, self.apply("Mul", x_scale, self.constant(scale)))
        return str(self.apply("Add", product, self.constant(bias)))


def attention(graph: Graph, x: str, mask: str, name: str) -> str:
    """Self-attention of one layer, without its last linear step."""
    heads = graph.constant(np.array([0, 0, 3 * HEADS, SIZE // HEADS]))
    joined = graph.linear(x, *(f"{name}.self.{part}" for part in ("query", "key", "value")))
    joined = graph.apply("Transpose", graph.apply("Reshape", joined, heads), perm=[0, 2, 1, 3])
    query, key, value = graph.apply("Split", joined, outputs=3, axis=1, num_outputs=3)
    scores = graph.apply("MatMul", query, graph.apply("Transpose", key, perm=[0, 1, 3, 2]))
    scores = graph.apply("Mul", scores, graph.constant(np.float32((SIZE // HEADS) ** -0.5)))
    shares = graph.apply("Softmax", graph.apply("Add", scores, mask), axis=-1)
    mixed = graph.apply("Transpose", graph.apply("MatMul", shares, value), perm=[0, 2, 1, 3])
    return str(graph.apply("Reshape", mixed, graph.constant(np.array([0, 0, SIZE]))))


def make_model(weights: dict[str, Any], projection: Mapping[str, Any]) -> Any:
    """`embeddings` (texts, tokens, 384) and `mask` (texts, tokens) -> `vectors` (texts, 384) of length LENGTH."""
    graph = Graph(weights)
    positions = (
        weights["embeddings.position_embeddings.weight"][:TOKENS_MAX]
        + weights["embeddings.token_type_embeddings.weight"][0]
    )
    count = graph.apply("Shape", "mask", start=1, end=2)
    first = graph.constant(np.array([0]))
    x = graph.apply(
        "Add", "embeddings", graph.apply("Slice", graph.constant(positions), first, count, first)
    )
    x = graph.norm(x, "embeddings.LayerNorm")
    hidden = graph.apply(
        "Mul",
        graph.apply("Sub", "mask", graph.constant(np.float32(1))),
        graph.constant(np.float32(1e9)),
    )
    hidden = graph.apply("Unsqueeze", hidden, graph.constant(np.array([1, 2])))
    for layer in range(LAYERS):
        name = f"encoder.layer.{layer}"
        mixed = graph.linear(
            attention(graph, x, hidden, f"{name}.attention"), f"{name}.attention.output.dense"
        )
        x = graph.norm(graph.apply("Add", mixed, x), f"{name}.attention.output.LayerNorm")
        inner = graph.apply("Gelu", graph.linear(x, f"{name}.intermediate.dense"))
        x = graph.norm(
            graph.apply("Add", graph.linear(inner, f"{name}.output.dense"), x),
            f"{name}.output.LayerNorm",
        )
    # The mean over the tokens of the text. The next step does not depend on its length, so this is a sum.
    total = graph.apply(
        "MatMul", graph.apply("Unsqueeze", "mask", graph.constant(np.array([1]))), x
    )
    total = graph.apply("Squeeze", total, graph.constant(np.array([1])))
    vector = graph.apply("LpNormalization", total, axis=-1, p=2)
    direct, inner, bias, outer = (
        graph.constant(projection[key].astype(np.float32))
        for key in ("direct", "inner", "bias", "outer")
    )
    hidden = graph.apply("Relu", graph.apply("Add", graph.apply("MatMul", vector, inner), bias))
    mapped = graph.apply(
        "Add", graph.apply("MatMul", vector, direct), graph.apply("MatMul", hidden, outer)
    )
    mapped = graph.apply("LpNormalization", mapped, axis=-1, p=2)
    graph.nodes.append(helper.make_node("Mul", [mapped, graph.constant(LENGTH)], ["vectors"]))
    inputs = [
        helper.make_tensor_value_info("embeddings", TensorProto.FLOAT, ["texts", "tokens", SIZE]),
        helper.make_tensor_value_info("mask", TensorProto.FLOAT, ["texts", "tokens"]),
    ]
    outputs = [helper.make_tensor_value_info("vectors", TensorProto.FLOAT, ["texts", SIZE])]
    model = helper.make_model(
        helper.make_graph(graph.nodes, "multilingual", inputs, outputs, graph.constants),
        opset_imports=[helper.make_opsetid("", 20)],
    )
    model.ir_version = 10
    return model


def build(folder: Path) -> None:
    """Write all files to `folder`."""
    folder.mkdir(parents=True, exist_ok=True)
    vocabulary = json.loads(download("tokenizer.json").read_text(encoding="utf-8"))["model"][
        "vocab"
    ]
    weights = read_weights(download("model.safetensors"))
    write_table(folder, vocabulary, weights["embeddings.word_embeddings.weight"])
    onnx.save(make_model(weights, np.load(FOLDER / "projection.npz")), folder / "model.onnx")


if __name__ == "__main__":
    build(Path(sys.argv[1]))
