#!/usr/bin/env python3
"""Wraps the comments of Rust files at 100 columns, which rustfmt does only on nightly Rust.

A paragraph or list item with a line that is too long is filled again as a whole. All others keep
their line breaks. Tables, headings, quotes, code blocks and link definitions stay as they are, and
so do comments behind code, block comments, and the doc comments from which clap makes `--help`.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

WIDTH = 100


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="change nothing, and fail instead")
    parser.add_argument("paths", nargs="+", type=Path, help="Rust files, or directories of them")
    arguments = parser.parse_args()

    files = [file for path in arguments.paths for file in rust_files(path)]
    if not files:
        parser.error("there is no Rust file in these paths")

    exit_code = 0
    for file in files:
        source = file.read_text(encoding="utf-8")
        wrapped = wrap(source)
        if wrapped == source:
            continue
        if arguments.check:
            line = first_difference(source, wrapped)
            print(f"{file}:{line}: a comment is too wide; run {sys.argv[0]} {file}")
            exit_code = 1
        else:
            file.write_bytes(wrapped.encode("utf-8"))
    return exit_code


def rust_files(path: Path) -> Iterator[Path]:
    if not path.is_dir():
        if path.suffix == ".rs":
            yield path
        return

    for child in sorted(path.iterdir()):
        if child.name != "target" and not child.name.startswith("."):
            yield from rust_files(child)


def first_difference(old: str, new: str) -> int:
    pairs = zip(old.split("\n"), new.split("\n"))
    return next(number for number, (one, other) in enumerate(pairs, 1) if one != other)


def wrap(source: str) -> str:
    """Returns the source of a Rust file with its comments wrapped."""
    lines = source.split("\n")
    prefixes = comment_prefixes(source)

    wrapped: list[str] = []
    for prefix, numbers in groupby(range(len(lines)), key=prefixes.get):
        block = [lines[number] for number in numbers]
        if prefix is None:
            wrapped += block
            continue
        texts = [line.removeprefix(prefix) for line in block]
        wrapped += [prefix + text for text in wrap_markdown(texts, WIDTH - len(prefix))]
    return "\n".join(wrapped)


# Finding the comments

# Literals are tokens too, because they can contain what looks like a comment or a brace.
TOKEN = re.compile(
    r"""
      (?P<comment> //[/!]? ) [^\n]*
    | /\* .*? \*/
    | \b[bc]?r (?P<hashes> \#* ) " .*? " (?P=hashes)
    | " (?: \\. | [^"\\] )* "
    | ' (?: \\.[^']* | [^'\\] ) '
    | (?P<clap> \#\[derive\( [^)]* \b(?: Args | Parser | Subcommand | ValueEnum )\b )
    | [{};]
    """,
    re.VERBOSE | re.DOTALL,
)


def comment_prefixes(source: str) -> dict[int, str]:
    """Returns the indentation and the slashes of each line that may be wrapped, by its index."""
    prefixes: dict[int, str] = {}
    # The doc comments since the last item, which belong to the next one.
    pending_docs: list[int] = []
    depth = 0
    depth_of_clap_item: int | None = None
    number = 0
    counted_until = 0

    for token in TOKEN.finditer(source):
        number += source.count("\n", counted_until, token.start())
        counted_until = token.start()

        if slashes := token["comment"]:
            before = source[source.rfind("\n", 0, token.start()) + 1 : token.start()]
            is_help = slashes == "///" and depth_of_clap_item is not None
            if not before.strip() and not is_help:
                prefixes[number] = before + slashes
                if slashes == "///":
                    pending_docs.append(number)
        elif token["clap"]:
            depth_of_clap_item = depth
            while pending_docs:
                del prefixes[pending_docs.pop()]
        elif token[0] == "{":
            pending_docs.clear()
            depth += 1
        elif token[0] in ("}", ";"):
            pending_docs.clear()
            if token[0] == "}":
                depth -= 1
            if depth == depth_of_clap_item:
                depth_of_clap_item = None
    return prefixes


# Finding the paragraphs

FENCE = re.compile(r"`{3,}|~{3,}")
LIST_MARKER = re.compile(r"(?:[-+*]|\d+[.)]) +")
# A heading, a table, a quote, HTML, a link definition, or a rule.
NOT_PROSE = re.compile(r"#+(?: |$)|[|>]|</?[a-z]+[ >]|\[[^\]]+\]:|[-=*_]+$")
# Clippy and readers look for this word at the beginning of a line.
SAFETY = "SAFETY:"


@dataclass
class Paragraph:
    # What stands before the text of the first line: spaces, and the marker of a list item.
    lead: str
    lines: list[str]

    def is_continued_by(self, line: str) -> bool:
        has_hard_break = self.lines[-1].endswith(("\\", "  "))
        text = line.lstrip()
        return (
            not has_hard_break
            and indentation(line) == len(self.lead)
            and not LIST_MARKER.match(text)
            and not text.startswith(SAFETY)
        )


def indentation(line: str) -> int:
    return len(line) - len(line.lstrip())


def wrap_markdown(lines: list[str], width: int) -> list[str]:
    """Wraps the lines of one comment, which come without their slashes."""
    wrapped: list[str] = []
    for part in split_markdown(lines):
        if isinstance(part, Paragraph):
            wrapped += fill(part, width)
        else:
            wrapped.append(part)
    return wrapped


def split_markdown(lines: list[str]) -> list[Paragraph | str]:
    """Returns the paragraphs, and between them the lines that must stay as they are."""
    parts: list[Paragraph | str] = []
    open_fence: str | None = None
    # Where the text of the last paragraph began. Four more spaces make a code block.
    margin = 1

    for line in lines:
        text = line.lstrip()
        last = parts[-1] if parts else None
        is_indented_code = indentation(line) >= margin + 4

        if open_fence:
            parts.append(line)
            if text.startswith(open_fence):
                open_fence = None
        elif fence := FENCE.match(text):
            parts.append(line)
            open_fence = fence[0]
        elif not text or not line.startswith(" ") or is_indented_code or NOT_PROSE.match(text):
            parts.append(line)
        elif isinstance(last, Paragraph) and last.is_continued_by(line):
            last.lines.append(line)
        else:
            margin = indentation(line)
            if marker := LIST_MARKER.match(text):
                margin += marker.end()
            parts.append(Paragraph(line[:margin], [line]))
    return parts


# Filling a paragraph

# A code span and the text of a link count as parts of one word, although they can contain spaces.
WORD = re.compile(r"(?:(`+).+?\1|\[(?:`[^`]*`|[^\[\]`])*\]|\S)+")
UNIT = re.compile(r"(?:[mµn]?s|min|[kKMG]i?B|%)(?!\w)")


def fill(paragraph: Paragraph, width: int) -> list[str]:
    margin = len(paragraph.lead)
    texts = [line[margin:] for line in paragraph.lines]
    if not any(margin + len(text) > width and len(pieces(text)) > 1 for text in texts):
        return paragraph.lines

    first, *others = pieces(" ".join(texts))
    lines = [paragraph.lead + first]
    for piece in others:
        if len(lines[-1]) + 1 + len(piece) <= width:
            lines[-1] += " " + piece
        else:
            lines.append(" " * margin + piece)

    if texts[-1].endswith("  "):
        lines[-1] += "  "
    return lines


def pieces(text: str) -> list[str]:
    """Splits a text at each space where a line may end."""
    found: list[str] = []
    for word in WORD.finditer(text):
        if found and not may_break_between(found[-1], word[0]):
            found[-1] += " " + word[0]
        else:
            found.append(word[0])
    return found


def may_break_between(before: str, word: str) -> bool:
    if before.endswith("\\") or word == SAFETY:
        return False
    if before[-1].isdigit() and UNIT.match(word):
        return False

    # At the beginning of a line, these would end the paragraph.
    for pattern in (FENCE, LIST_MARKER, NOT_PROSE):
        if pattern.match(word) or pattern.match(word + " "):
            return False
    return True


if __name__ == "__main__":
    sys.exit(main())
