"""Downloads SmolLM2 from Hugging Face, and writes it in llama.cpp's format, GGUF, with two quantisations.

Hugging Face publishes SmolLM2 under the Apache License 2.0. A model that comes as a GGUF file needs no conversion.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import gguf
import ml_dtypes  # noqa: F401 - teaches NumPy the weights' type, bfloat16
import numpy as np
from huggingface_hub import snapshot_download
from safetensors.numpy import load_file

REPOSITORY = "HuggingFaceTB/SmolLM2-135M-Instruct"


def model_file(model: str, folder: Path) -> Path:
    """Return the file of a model such as `smollm2-Q4_0`, and create that file if it is missing."""
    file = folder / f"{model}.gguf"
    if file.exists():
        return file

    folder.mkdir(parents=True, exist_ok=True)
    original = folder / "smollm2-F16.gguf"
    unfinished = folder / "unfinished.gguf"  # so that Ctrl-C leaves no broken model
    if not original.exists():
        print(f"Downloading {REPOSITORY}, 270 MB, and converting it in {folder}.")
        _convert(_download(), unfinished)
        unfinished.rename(original)

    quantisation = model.rpartition("-")[2]
    subprocess.run(["llama-quantize", original, unfinished, quantisation], check=True, capture_output=True)  # noqa: S603, S607
    return unfinished.rename(file)


def _download() -> Path:
    files = ["config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"]
    try:
        return Path(snapshot_download(REPOSITORY, allow_patterns=files))
    except OSError as error:
        sys.exit(f"cannot download {REPOSITORY} ({type(error).__name__}); check your connection to Hugging Face")


def _convert(source: Path, target: Path) -> None:
    """Write a Llama model as GGUF. llama.cpp's own converter would need PyTorch."""
    config = _read_json(source / "config.json")
    writer = gguf.GGUFWriter(target, "llama")
    _add_architecture(writer, config)
    _add_tokenizer(writer, source, config)
    _add_weights(writer, source, config)

    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _add_architecture(writer: gguf.GGUFWriter, config: dict[str, Any]) -> None:
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])


def _add_tokenizer(writer: gguf.GGUFWriter, source: Path, config: dict[str, Any]) -> None:
    tokenizer = _read_json(source / "tokenizer.json")
    tokens = {number: token for token, number in tokenizer["model"]["vocab"].items()}
    types = dict.fromkeys(tokens, gguf.TokenType.NORMAL)
    types |= {token["id"]: gguf.TokenType.CONTROL for token in tokenizer["added_tokens"]}

    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list([tokens[number] for number in sorted(tokens)])
    writer.add_token_types([types[number] for number in sorted(tokens)])
    writer.add_token_merges(tokenizer["model"]["merges"])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(value=False)
    writer.add_chat_template(_read_json(source / "tokenizer_config.json")["chat_template"])


def _add_weights(writer: gguf.GGUFWriter, source: Path, config: dict[str, Any]) -> None:
    gguf_names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    head_size = config["hidden_size"] // config["num_attention_heads"]
    for name, stored in load_file(source / "model.safetensors").items():
        is_rotary = name.endswith(("q_proj.weight", "k_proj.weight"))
        weights = _interleave(stored, head_size) if is_rotary else stored
        precision = np.float16 if weights.ndim > 1 else np.float32
        writer.add_tensor(gguf_names.get_name(name, try_suffixes=[".weight"]), weights.astype(precision))


def _interleave(weights: np.ndarray, head_size: int) -> np.ndarray:
    """Reorder each head's rows for llama.cpp's rotary embedding: rows 0 1 2 3 4 5 become 0 3 1 4 2 5."""
    halves = weights.reshape(-1, 2, head_size // 2, weights.shape[1])
    return halves.swapaxes(1, 2).reshape(weights.shape)


def _read_json(file: Path) -> dict[str, Any]:
    return json.loads(file.read_text("utf-8"))
