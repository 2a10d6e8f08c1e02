"""Describes all that a program can reach through a package's public items, as facts that later releases must keep."""

from collections.abc import Iterable

from rustdoc import Docs, Item, Json

# The compiler implements these traits, but stable programs cannot name them.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


class Surface:
    """The package's items, and the workspace's items that their signatures, fields and methods lead to."""

    def __init__(self, docs: Docs, known: Iterable[str] = ()) -> None:
        """An item keeps its name among the `known` ones for as long as that is one of its paths."""
        self.docs = docs
        self.known = set(known)
        # The names of all items that the facts mention.
        self.names: set[str] = set()
        # For each item, the description of each of its parts.
        self.facts: dict[str, dict[str, str]] = {}
        # The members of what programs can match, construct or implement, and which therefore cannot grow.
        self.closed: dict[str, set[str]] = {}
        # The enums and structs among those.
        self.exhaustive: set[str] = set()
        # The facts of each trait implementation that rustdoc lists under a type, and the type that it is for.
        self.implemented: list[tuple[str, dict[str, str], Item]] = []
        self.pending = [item for item, paths in docs.paths.items() if any(map(self.is_own, paths))]
        # The crate of the item that is being described, in which its IDs are valid.
        self.crate = docs.root
        for path, target in docs.foreign.items():
            if self.is_own(path):
                self.facts[path] = {path: self.foreign_name(target)}
        while self.pending:
            item = self.pending.pop()
            if self.name(item) not in self.facts:
                self.crate = item.crate
                self.facts[self.name(item)] = self.describe(item)
        # Programs cannot use `impl Index<Id> for Map` unless they can reach `Map`.
        for name, facts, implementor in self.implemented:
            if self.name(implementor) in self.facts:
                self.facts[name] |= facts

    def all_implementations(self) -> dict[str, str]:
        """The trait implementations of all public types in the workspace, whether or not the package leads to them."""
        facts: dict[str, str] = {}
        for item in self.docs.paths:
            ((kind, body),) = self.docs[item]["inner"].items()
            if kind in ("enum", "struct", "union"):
                self.crate = item.crate
                for block in self.members(body["impls"]):
                    if block["inner"]["impl"]["trait"]:
                        facts |= self.implementation(self.name(item), block["inner"]["impl"])
        return facts

    def is_own(self, path: str) -> bool:
        return path.startswith(f"{self.docs.root}::")

    def name(self, item: Item) -> str:
        paths = self.docs.paths.get(item) or ["::".join(self.docs.definition(item))]
        # The defining crate's path comes first, so that a dropped re-export is one break instead of a renamed type.
        name = min(
            paths, key=lambda path: (path not in self.known, not path.startswith(f"{item.crate}::"), len(path), path)
        )
        self.names.add(name)
        return name

    def foreign_name(self, path: list[str]) -> str:
        """Another project's item is the same only within compatible versions, which may move its definition."""
        series = self.docs.series.get(path[0])
        return f"{path[0]}@{'/'.join(sorted(series))}::{path[-1]}" if series else "::".join(path)

    def members(self, ids: Iterable[int | None]) -> list[Json]:
        return [self.docs[Item(self.crate, id)] for id in ids if id is not None]

    def describe(self, item: Item) -> dict[str, str]:
        name = self.name(item)
        ((kind, body),) = self.docs[item]["inner"].items()
        facts = dict.fromkeys(self.docs.paths.get(item, ()), kind) | self.declaration(name, self.docs[item])
        if kind in ("enum", "struct") and name in self.closed:
            self.exhaustive.add(name)
        if kind in ("enum", "struct", "union"):
            for block in self.members(body["impls"]):
                header = block["inner"]["impl"]
                path = header["for"].get("resolved_path")
                implementor = self.docs.resolve(Item(self.crate, path["id"])) if path else None
                if implementor and implementor != item:
                    self.implemented.append((name, self.implementation(name, header), implementor))
                else:
                    facts |= self.implementation(name, header)
        if kind == "trait":
            for block in self.members(body["implementations"]):
                if "resolved_path" not in block["inner"]["impl"]["for"]:
                    facts |= self.implementation(name, block["inner"]["impl"])
        return facts

    def declaration(self, name: str, item: Json) -> dict[str, str]:
        """The facts of an item and of its fields, variants or trait items."""
        ((kind, body),) = item["inner"].items()
        facts, members, form = {}, [], None
        match kind:
            case "struct" | "variant":
                shape = body["kind"]
                forms: Json = shape if isinstance(shape, dict) else {"unit": []}
                ((form, fields),) = forms.items()
                ids = fields["fields"] if isinstance(fields, dict) else fields
                has_private = fields["has_stripped_fields"] if isinstance(fields, dict) else None in ids
                members = self.members(ids)
                form = None if has_private else form
                text = kind + self.generics(body.get("generics"))
            case "enum" | "union":
                members = self.members(body.get("variants", body.get("fields")))
                form = kind
                text = kind + self.generics(body["generics"])
            case "trait":
                members = self.members(body["items"])
                text = f"{'unsafe ' * body['is_unsafe']}trait{self.generics(body['generics'])}"
                text += f": {self.bounds(body['bounds'])}"
                self.closed[name] = {member_name(name, member) for member in members if is_required(member)}
                if body["is_dyn_compatible"]:
                    facts[f"dyn {name}"] = "allowed"
            case "function":
                text = self.function(body["header"], body["sig"], body["generics"])
                if body["header"]["is_const"]:
                    facts[f"const {name}"] = "allowed"
            case "struct_field":
                text = self.type(body)
            case "constant" | "assoc_const" | "static":
                text = f"{kind}: {self.type(body['type'])}"
            case "type_alias" | "assoc_type":
                text = f"type{self.generics(body['generics'])}: {self.bounds(body.get('bounds', []))}"
                text += f" = {self.type(body['type'])}" if body["type"] else ""
            case "module" | "macro":
                text = kind
            case _:
                raise NotImplementedError(f"{name}: add the item kind `{kind}` to {__file__}")
        # Programs can write this item's constructor, or patterns without `..` and `_`.
        if form and "non_exhaustive" not in item["attrs"]:
            facts[f"exhaustiveness of {name}"] = form
            self.closed[name] = {member_name(name, member) for member in members}
            if body.get("has_stripped_variants"):
                self.closed[name].add(f"{name}::(hidden variant)")
        for member in members:
            facts |= self.declaration(member_name(name, member), member)
        return facts | {name: text}

    def implementation(self, name: str, block: Json) -> dict[str, str]:
        trait = block["trait"]
        if block["blanket_impl"] or block["is_negative"] or trait and trait["path"].split("::")[-1] in UNSTABLE_TRAITS:
            return {}
        # Implementing a trait gives programs no value of the types in the header, so they are not followed.
        reached = len(self.pending)
        header = f"impl{self.generics(block['generics'])} {self.path(trait) + ' for ' if trait else ''}"
        header += self.type(block["for"])
        del self.pending[reached:]
        facts = {header: "implemented"} if trait else {}
        for member in self.members(block["items"]):
            if not trait:
                # Blocks for different type arguments may have methods of the same name.
                prefix = name if header == f"impl {name}" else f"<{header}>"
                facts |= self.declaration(member_name(prefix, member), member)
            elif "assoc_type" in member["inner"]:
                facts |= self.declaration(member_name(f"<{header}>", member), member)
        return facts

    def function(self, header: Json, signature: Json, generics: Json | None = None) -> str:
        qualifiers = "async " * header["is_async"] + "unsafe " * header["is_unsafe"]
        inputs = ", ".join("self: " * (name == "self") + self.type(type) for name, type in signature["inputs"])
        return f"{qualifiers}fn{self.generics(generics)}({inputs}) -> {self.type(signature['output'])}"

    def generics(self, generics: Json | None) -> str:
        parts = []
        for parameter in generics["params"] if generics else []:
            ((kind, body),) = parameter["kind"].items()
            if kind == "lifetime":
                parts.append(" + ".join([parameter["name"], *body["outlives"]]))
            elif kind == "const":
                parts.append(f"const {parameter['name']}: {self.type(body['type'])} = {body['default']}")
            elif not body["is_synthetic"]:
                default = f" = {self.type(body['default'])}" if body["default"] else ""
                parts.append(f"{parameter['name']}: {self.bounds(body['bounds'])}".removesuffix(": ") + default)
        for predicate in generics["where_predicates"] if generics else []:
            if body := predicate.get("bound_predicate"):
                parts.append(f"where {self.type(body['type'])}: {self.bounds(body['bounds'])}")
            else:
                parts.append(f"where {predicate['lifetime_predicate']}")
        return f"<{', '.join(parts)}>" if parts else ""

    def bounds(self, bounds: list[Json]) -> str:
        def bound(kind: str, body: Json) -> str:
            if kind == "trait_bound":
                return "?" * (body["modifier"] == "maybe") + self.path(body["trait"])
            return str(body)

        return " + ".join(sorted(bound(*entry) for each in bounds for entry in each.items()))

    def path(self, path: Json) -> str:
        """Names the target of a path, and follows it if it is in the workspace."""
        reference = Item(self.crate, path["id"])
        if target := self.docs.resolve(reference):
            self.pending.append(target)
            return self.name(target) + self.arguments(path["args"])
        return self.foreign_name(self.docs.definition(reference)) + self.arguments(path["args"])

    def arguments(self, arguments: Json | None) -> str:
        if not arguments:
            return ""
        if call := arguments.get("parenthesized"):
            return f"({', '.join(map(self.type, call['inputs']))}) -> {self.type(call['output'])}"
        parts = []
        for argument in arguments["angle_bracketed"]["args"]:
            ((kind, body),) = argument.items()
            parts.append(self.type(body) if kind == "type" else body["expr"] if kind == "const" else body)
        for constraint in arguments["angle_bracketed"]["constraints"]:
            ((kind, body),) = constraint["binding"].items()
            text = f" = {self.type(body['type'])}" if kind == "equality" else f": {self.bounds(body)}"
            parts.append(constraint["name"] + text)
        return f"<{', '.join(parts)}>" if parts else ""

    def type(self, type: Json | None) -> str:
        ((kind, body),) = (type or {"tuple": []}).items()
        match kind:
            case "resolved_path":
                return self.path(body)
            case "primitive" | "generic":
                return body
            case "tuple":
                return f"({', '.join(map(self.type, body))}{',' * (len(body) == 1)})"
            case "slice":
                return f"[{self.type(body)}]"
            case "array":
                return f"[{self.type(body['type'])}; {body['len']}]"
            case "borrowed_ref" | "raw_pointer":
                lifetime = f"{body['lifetime']} " if body.get("lifetime") else ""
                sign = "&" if kind == "borrowed_ref" else "*"
                return f"{sign}{lifetime}{'mut ' * body['is_mutable']}{self.type(body['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(body)}"
            case "dyn_trait":
                traits = sorted(self.path(each["trait"]) for each in body["traits"])
                return "dyn " + " + ".join(filter(None, [*traits, body["lifetime"]]))
            case "function_pointer":
                return self.function(body["header"], body["sig"])
            case "qualified_path":
                trait = f" as {self.path(body['trait'])}" if body["trait"] else ""
                return f"<{self.type(body['self_type'])}{trait}>::{body['name']}{self.arguments(body['args'])}"
        raise NotImplementedError(f"add the type kind `{kind}` to {__file__}")


def member_name(parent: str, member: Json) -> str:
    """A field and a method may have the same name."""
    return parent + ("." if "struct_field" in member["inner"] else "::") + member["name"]


def is_required(member: Json) -> bool:
    """Whether every implementation of a trait must define this item."""
    ((kind, body),) = member["inner"].items()
    return not body[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]
