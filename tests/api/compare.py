"""Lists the changes in a package's public API that break programs.

usage: compare.py PACKAGE OLD_TREE NEW_TREE [ANNOUNCED]

The file ANNOUNCED lists the deliberate breaks, one per line. Exactly these must be found.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

from rustdoc import Docs
from surface import Surface


def breaks(old: Surface, new: Surface) -> Iterator[str]:
    # rustdoc lists `impl From<A> for B` under A too, but only while both are in one crate.
    implemented = new.all_implementations()
    for name, facts in old.facts.items():
        if name not in new.facts:
            yield f"{name}: removed, or no longer reachable"
            continue
        for part, before in facts.items():
            after = new.facts[name].get(part, implemented.get(part))
            if after is None:
                yield f"{part}: removed"
            elif after != before:
                yield f"{part}: changed\n    from {before}\n    to   {after}"
    for name, members in old.closed.items():
        for member in new.closed.get(name, members) - members:
            yield f"{member}: added to an exhaustive type, or required by a trait"
    for name in new.exhaustive - old.exhaustive:
        yield f"{name}: a new public type must be #[non_exhaustive]"


def compare(package: str, old_tree: Path, new_tree: Path) -> tuple[list[str], int]:
    """Returns the breaks, and the number of old items."""
    old = Surface(Docs(old_tree, package))
    new = Surface(Docs(new_tree, package), old.names)
    return sorted(breaks(old, new)), len(old.facts)


def main() -> None:
    if len(sys.argv) not in (4, 5):
        sys.exit(__doc__)
    package, old_tree, new_tree, *files = sys.argv[1:]
    announced = {line for file in files for line in Path(file).read_text().splitlines() if not line.startswith("#")}
    found, count = compare(package, Path(old_tree), Path(new_tree))
    if stale := sorted(announced.difference(found)):
        print(*stale, sep="\n", flush=True)
        sys.exit(f"{package}: these {len(stale)} breaks are announced, but not found. Remove them from {files[0]}.")
    found = [each for each in found if each not in announced]
    if found:
        print(*found, sep="\n", flush=True)
        sys.exit(
            f"{package}: {len(found)} incompatible changes. Keep the released items, and add new ones beside them."
        )
    print(f"{package}: all {count} released items are compatible, apart from {len(announced)} announced breaks")


if __name__ == "__main__":
    main()
