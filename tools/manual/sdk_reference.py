"""The SDK reference, as Markdown.

Signatures and docstrings are read from the source files, so the text does not depend on the interpreter's version.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import griffe

import corgi
from tools.manual.markdown import anchor, definitions, names, table

# Private members, and those that only other parts of the SDK call.
HIDDEN = re.compile(r"_.*|open_.*|add_each|add_run|decoded|held|join|next_batch|topic_known|verdict")
HIDDEN_PARAMETERS = ("self", "cls")
PARAMETERS = ("Parameter", "Description")
SIGNATURE_WIDTH = 100
CONSTRUCTED = ("Codec", "Database")  # with errors, the classes whose constructors applications call
DESCRIBED_ELSEWHERE = {
    "TopicSettings": "[Topics](../guides/topics.md#settings) describes each of them.",
    "BlockingFunctionJob": "It has the same methods.",
}
COMMON_PARAMETERS = {  # described once, at the top of the page
    "topic": "The topic.",
    "group": "The consumer group.",
    "timeout": "How long to wait for the cluster.",
    "after": "The `next` of the previous page.",
}


def describe(sections: dict[str, dict[str, str]]) -> str:
    """Return the reference. ``sections`` has the import path of each object, by section and heading."""
    sources = Sources()
    common = [(f"`{name}`", text) for name, text in COMMON_PARAMETERS.items()]
    parts = ["These parameters have the same meaning wherever a call gives them no other:", table(PARAMETERS, common)]
    owners = _owners(sections, sources)
    for title, paths in sections.items():
        parts.append(f"## {title}")
        for name, path in paths.items():
            parts += _entry(name, sources.find(path), sources, owners)
    return "\n\n".join(filter(None, parts))


class Sources:
    """The definitions in Corgi's modules. A module is parsed when it is first needed."""

    def __init__(self) -> None:
        self._modules: dict[str, griffe.Module] = {}

    def find(self, path: str) -> griffe.Object:
        """Return the definition of a module's member, following imports."""
        module, _, name = path.rpartition(".")
        member = self._module(module).members[name]
        return self.find(member.target_path) if isinstance(member, griffe.Alias) else member

    def members(self, kind: griffe.Class) -> dict[str, griffe.Object]:
        """Return the members of a class, including those that it inherits from Corgi's classes."""
        members: dict[str, griffe.Object] = {}
        for base in reversed(kind.bases):
            if isinstance(base, griffe.Expr) and base.canonical_path.startswith("corgi."):
                parent = self.find(base.canonical_path)
                assert isinstance(parent, griffe.Class), base
                members |= self.members(parent)
        own = {name: one for name, one in kind.members.items() if isinstance(one, griffe.Object)}
        # A method that overrides another without a docstring has nothing to add.
        return members | {
            name: one
            for name, one in own.items()
            if one.docstring or name == "__init__" or name not in members or not one.is_function
        }

    def _module(self, name: str) -> griffe.Module:
        if name not in self._modules:
            stem = Path(corgi.__file__).parents[1].joinpath(*name.split("."))
            file = stem / "__init__.py" if stem.is_dir() else stem.with_suffix(".py")
            text = file.read_text(encoding="utf-8")
            lines = griffe.LinesCollection()
            lines[file] = text.splitlines()
            self._modules[name] = griffe.visit(name, file, text, lines_collection=lines)
        return self._modules[name]


def _owners(sections: dict[str, dict[str, str]], sources: Sources) -> dict[str, str]:
    """Return the heading under which each member of a class is described, by the member's path.

    That is the class which defines it or, if that is not public, the first class which inherits it.
    """
    targets = {name: sources.find(path) for paths in sections.values() for name, path in paths.items()}
    kinds = {name: kind for name, kind in targets.items() if isinstance(kind, griffe.Class)}
    inherited = {one.path: name for name, kind in reversed(kinds.items()) for one in sources.members(kind).values()}
    return inherited | {f"{kind.path}.{member}": name for name, kind in kinds.items() for member in kind.members}


def _entry(name: str, target: griffe.Object, sources: Sources, owners: dict[str, str]) -> Iterator[str]:
    yield f"### {name}"
    if name in DESCRIBED_ELSEWHERE:
        yield from (*_docstring(target), DESCRIBED_ELSEWHERE[name])
        return
    if isinstance(target, griffe.Class):
        yield from _class(name, target, sources, owners)
        return
    if isinstance(target, griffe.Function):
        yield _code(_definition(target, name.rpartition(".")[2], sources))
    else:
        yield _code(target.source)
    yield from _docstring(target)


def _class(name: str, kind: griffe.Class, sources: Sources, owners: dict[str, str]) -> Iterator[str]:
    members = sources.members(kind)
    constructor = members.get("__init__")
    if isinstance(constructor, griffe.Function) and _is_created_by_users(kind):
        yield _code(_signature(constructor, kind.name, sources).removesuffix(" -> None"))
        yield from _docstring(constructor)
    yield from _docstring(kind)
    public = [member for member in members.values() if not HIDDEN.fullmatch(member.name)]
    for owner in dict.fromkeys(owners[member.path] for member in public):
        if owner != name:
            inherited = names(member.name for member in public if owners[member.path] == owner)
            yield f"As in [{owner}](#{anchor(owner)}): {inherited}."
    own = [member for member in public if owners[member.path] == name]
    rows = [_attribute_row(member, kind) for member in own if isinstance(member, griffe.Attribute)]
    yield definitions(("Attribute", "Type", "Default", "Description"), [row for row in rows if row[-1]])
    if bare := [_bare_attribute(*row[:-1]) for row in rows if not row[-1]]:
        yield f"{'Attributes' if len(bare) == len(rows) else 'Further attributes'}: {', '.join(bare)}."
    for member in own:
        if isinstance(member, griffe.Function):
            yield f"#### {name}.{member.name}"
            yield _code(_definition(member, member.name, sources))
            yield from _docstring(member)


def _bare_attribute(name: str, annotation: str, default: str) -> str:
    details = ", ".join(filter(None, [annotation, default and f"default {default}"]))
    return f"{name} ({details})" if details else name


def _is_created_by_users(kind: griffe.Class) -> bool:
    return kind.name in CONSTRUCTED or kind.name.endswith("Error")


def _attribute_row(attribute: griffe.Attribute, kind: griffe.Class) -> list[str]:
    has_default = "class-attribute" in attribute.labels and attribute.value is not None
    default = re.sub(r"^field\(default=(.*), repr=False\)$", r"\1", str(attribute.value))
    return [
        f"`{attribute.name}`",
        _type_cell(attribute.annotation),
        f"`{default}`" if has_default else "",
        _cell(_attribute_description(attribute, kind)),
    ]


def _attribute_description(attribute: griffe.Attribute, kind: griffe.Class) -> str:
    """Return the attribute's docstring, its entry in a class's docstring, or the comment on its line."""
    if attribute.docstring:
        return attribute.docstring.value
    assert attribute.parent is not None
    for section in _sections(kind) + _sections(attribute.parent):
        if isinstance(section, griffe.DocstringSectionAttributes):
            for item in section.value:
                if attribute.name in re.findall(r"\w+", item.name):
                    return item.description
    comment = re.search(r"  # (?!noqa|type:)(.*)", attribute.lines[-1])
    return comment[1] if comment else ""


def _type_cell(annotation: object) -> str:
    """Format a type without "|", which Markdown renderers treat differently in a table's code spans."""
    return "" if annotation is None else f"`{annotation}`".replace(" | ", " or ")


def _definition(function: griffe.Function, name: str, sources: Sources) -> str:
    head = f"{'async ' if 'async' in function.labels else ''}def {name}"
    return _signature(function, head, sources)


def _signature(function: griffe.Function, head: str, sources: Sources) -> str:
    parameters = list(_parameters(function, sources))
    result = f" -> {function.returns}" if function.returns else ""
    line = f"{head}({', '.join(parameters)}){result}"
    if len(line) <= SIGNATURE_WIDTH:
        return line
    return "\n".join([f"{head}(", *(f"    {parameter}," for parameter in parameters), f"){result}"])


def _parameters(function: griffe.Function, sources: Sources) -> Iterator[str]:
    kinds = griffe.ParameterKind
    stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}
    previous = None
    for parameter in function.parameters:
        if parameter.name in HIDDEN_PARAMETERS:
            continue
        assert parameter.kind is not None
        if previous is kinds.positional_only and parameter.kind is not previous:
            yield "/"
        if parameter.kind is kinds.keyword_only and previous not in (kinds.keyword_only, kinds.var_positional):
            yield "*"
        star = stars.get(parameter.kind, "")
        default = "" if star or parameter.default is None else f" = {_default(parameter.default, sources)}"
        yield f"{star}{parameter.name}: {parameter.annotation}{default}"
        previous = parameter.kind
    if previous is kinds.positional_only:
        yield "/"


def _default(default: str | griffe.Expr, sources: Sources) -> str | griffe.Expr:
    """Replace the name of a constant by its value, if that is a literal."""
    if isinstance(default, griffe.ExprName) and default.canonical_path.startswith("corgi."):
        constant = sources.find(default.canonical_path)
        if isinstance(constant, griffe.Attribute) and isinstance(constant.value, str):
            return constant.value
    return default


def _sections(target: griffe.Object) -> list[griffe.DocstringSection]:
    if target.docstring is None:
        return []
    return griffe.parse_google(
        griffe.Docstring(target.docstring.value),
        warnings=False,
        returns_multiple_items=False,
        returns_named_value=False,
    )


def _docstring(target: griffe.Object) -> Iterator[str]:
    for section in _sections(target):
        match section.kind.value:
            case "text":
                yield _prose(section.value)
            case "parameters" | "other parameters":
                items = [item for item in section.value if item.name not in HIDDEN_PARAMETERS]
                texts = [(item.name, _cell(item.description)) for item in items]
                rows = [(f"`{name}`", text) for name, text in texts if COMMON_PARAMETERS.get(name) != text]
                yield definitions(PARAMETERS, rows)
            case "returns" | "yields" | "raises":
                for item in section.value:
                    yield f"**{section.kind.value.title()}:** " + _cell(_with_prefix(item)).removeprefix("CorgiError: ")
            case "attributes":
                pass  # they are in the class's table
            case other:
                raise ValueError(f"the docstring of {target.path} has a section of the unsupported kind {other!r}")


def _with_prefix(item: griffe.DocstringElement) -> str:
    """Restore the text before the first colon, which the parser takes for a type."""
    return f"{item.annotation}: {item.description}" if item.annotation else item.description


def _prose(text: str) -> str:
    """Convert the reStructuredText of a docstring. Its indented literal blocks are valid Markdown already."""
    return re.sub(r"::$", ":", text.replace("``", "`"), flags=re.MULTILINE)


def _cell(text: str) -> str:
    return " ".join(_prose(text).split()).replace("|", r"\|")


def _code(text: str) -> str:
    return f"```python\n{text}\n```"
