"""Builds the wheel, with all our packages inside `evidence_pipeline`.

The repository has top-level packages with common names, such as `cli` and `pipeline`. Installed under these names, they
would hide or overwrite a user's own packages. So the wheel nests them and prefixes their imports, as pip does with the
libraries that it vendors: `from sinks.snapshot import ...` becomes `from evidence_pipeline.sinks.snapshot import ...`.

Nothing else in a file changes, so tracebacks have the line numbers of the repository. The build fails if the code names
one of our modules in any other way. An editable installation uses the repository as it is, where `evidence_pipeline`
has stand-ins for the two modules that users import.
"""

import ast
import re
import shutil
from collections.abc import Collection, Iterator
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PARENT: Final = "evidence_pipeline"
PACKAGES: Final = (
    "cli",
    "contracts",
    "export",
    "operations",
    "pipeline",
    "readout",
    "responder",
    "runtime",
    "signals",
    "sinks",
    "unit_metrics",
)

FURTHER_PAGES: Final = (
    "README.md",
    "CHANGELOG.md",
    "benchmarks/error-rates.md",
    "benchmarks/speed.md",
    "client/README.md",
    "client-ts/README.md",
)
"""The pages of the manual that are outside of `docs`."""

_TAKES_MODULE_NAME: Final = ("__import__", "files", "find_spec", "getLogger", "import_module", "PackageLoader")
_PACKAGE: Final = f"(?:{'|'.join(PACKAGES)})"
_CODE_IN_TEXT: Final = re.compile(
    rf"(?:\bfrom {_PACKAGE}[\w.]* import|(?:^|; )import {_PACKAGE}|-m {_PACKAGE})\b", re.MULTILINE
)


class NestingHook(BuildHookInterface):  # type: ignore[type-arg]  # its parameters differ between versions
    """Writes the wheel's files to a temporary folder, and tells Hatchling to pack that folder."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._staging = TemporaryDirectory()
        if version != "editable":
            write_wheel_files(Path(self.root), Path(self._staging.name))
            build_data["force_include"] = {str(path): path.name for path in Path(self._staging.name).iterdir()}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:  # noqa: ARG002 - Hatchling's signature
        self._staging.cleanup()


def write_wheel_files(repository: Path, target: Path) -> None:
    """Write the files that the wheel installs to the folder `target`."""
    ignored = shutil.ignore_patterns("__pycache__", ".*")
    ignored_in_parent = shutil.ignore_patterns("__pycache__", ".*", *PACKAGES)
    shutil.copytree(repository / PARENT, target / PARENT, ignore=ignored_in_parent)
    for folder in (*PACKAGES, "docs"):  # `evidence serve` shows the manual
        shutil.copytree(repository / folder, target / PARENT / folder, ignore=ignored)
    for page in FURTHER_PAGES:
        (target / PARENT / page).parent.mkdir(exist_ok=True)
        shutil.copy(repository / page, target / PARENT / page)

    files = [path.relative_to(target / PARENT) for path in (target / PARENT).rglob("*.py")]
    modules = {".".join(file.with_suffix("").parts).removesuffix(".__init__") for file in files}
    for file in files:
        path = target / PARENT / file
        path.write_bytes(prefix_imports(path.read_bytes(), str(file), modules))


def prefix_imports(source: bytes, filename: str, modules: Collection[str]) -> bytes:
    """Return the source with the prefix in each `from ... import` of our packages.

    Raises `ValueError` if the source names one of our `modules` in any other way, which would fail in the wheel.
    """
    tree = ast.parse(source, filename)
    for node in _unprefixable_names(tree, modules):
        raise ValueError(
            f"{filename}:{node.lineno}: `{ast.unparse(node)}` names a module that the wheel moves into {PARENT}; "
            "use `from ... import`, or derive the name from `__name__` or `__package__`"
        )

    lines = source.splitlines(keepends=True)
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and not node.level]
    for node in reversed(imports):  # so that an edit does not move a later import of the same line
        if _is_ours(node.module or ""):
            line = lines[node.lineno - 1]
            start = line.index(str(node.module).encode(), node.col_offset)
            lines[node.lineno - 1] = line[:start] + f"{PARENT}.".encode() + line[start:]
    return b"".join(lines)


def _unprefixable_names(tree: ast.Module, modules: Collection[str]) -> Iterator[ast.stmt | ast.expr]:
    """Yield each plain `import` of our packages, and each string that names one of our modules.

    A bare name such as "readout" is also an ordinary word, so it counts only where a module's name is expected.
    """
    nodes = list(ast.walk(tree))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    after_placeholder = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values[1:]}
    for node in nodes:
        match node:
            case ast.Import(names) if any(_is_ours(alias.name) for alias in names):
                yield node
            case ast.Constant(str(text)) if node not in docstrings:
                is_name = _is_module_name(text, modules) and node not in after_placeholder
                if is_name or _CODE_IN_TEXT.search(text):
                    yield node
            case ast.JoinedStr([ast.Constant(str(text)), *_]) if re.fullmatch(rf"{_PACKAGE}\.", text):
                yield node
            case ast.Call(ast.Name(name) | ast.Attribute(attr=name), [ast.Constant(str(text)), *_]) if (
                name in _TAKES_MODULE_NAME and _is_ours(text)
            ):
                yield node
            case ast.List(items) | ast.Tuple(items) if _runs_our_package(items):
                yield node
            case _:
                pass


def _is_module_name(text: str, modules: Collection[str]) -> bool:
    """Return whether the text is a name such as `cli.main` or `cli.main:command`, unlike the file `readout.html`."""
    dotted_name = re.fullmatch(rf"({_PACKAGE}\.\w+)[\w.:]*", text)
    return dotted_name is not None and dotted_name[1] in modules


def _runs_our_package(arguments: list[ast.expr]) -> bool:
    """Return whether these are the arguments of a command such as `[python, "-m", "cli"]`."""
    words = [argument.value if isinstance(argument, ast.Constant) else None for argument in arguments]
    return any(option == "-m" and value in PACKAGES for option, value in pairwise(words))


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] in PACKAGES
