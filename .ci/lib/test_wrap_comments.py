"""Tests wrap_comments.py. `./run lint` runs this file."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import wrap_comments
from wrap_comments import wrap


def words(count: int) -> str:
    """Returns words that take five columns each, with the space before them."""
    return " ".join(["word"] * count)


LONG = words(25)


class Wrapping(unittest.TestCase):
    def assert_wraps(self, source: str, expected: str) -> None:
        self.assertEqual(wrap(source), expected)
        self.assertEqual(wrap(expected), expected)

    def assert_stays(self, source: str) -> None:
        self.assertEqual(wrap(source), source)

    def test_a_line_may_have_100_characters_and_no_more(self) -> None:
        self.assert_stays(f"// {words(19)} µµ\n")
        self.assert_wraps(f"// {words(19)} abc\n", f"// {words(19)}\n// abc\n")

    def test_only_the_paragraph_with_a_long_line_is_filled_and_as_a_whole(self) -> None:
        self.assert_wraps(
            f"    /// a\n    /// {LONG}\n    /// b\n    ///\n    /// c\n    /// d\n",
            f"    /// a {words(18)}\n    /// {words(7)} b\n    ///\n    /// c\n    /// d\n",
        )

    def test_comments_of_different_kinds_are_not_joined(self) -> None:
        self.assert_wraps(
            f"//! {LONG}\n/// a\n// b\n", f"//! {words(19)}\n//! {words(6)}\n/// a\n// b\n"
        )

    def test_list_items_keep_their_markers_and_their_indentation(self) -> None:
        self.assert_wraps(
            f"/// a:\n/// 1. {LONG}\n///    b\n///    - {LONG}\n/// 2. c\n",
            f"/// a:\n/// 1. {words(18)}\n///    {words(7)} b\n"
            f"///    - {words(18)}\n///      {words(7)}\n/// 2. c\n",
        )

    def test_a_safety_comment_and_a_hard_break_begin_a_line(self) -> None:
        start = f"// {words(19)}\n// {words(6)}"
        for rest in ("\n// SAFETY: a\n", "\\\n// a\n", "  \n// a\n"):
            self.assert_wraps(f"// {LONG}{rest}", start + rest)

    def test_what_is_not_prose_stays(self) -> None:
        for text in (f"| {LONG} |", f"# {LONG}", f"> {LONG}", f"[a]: b '{LONG}'", f"    {LONG}"):
            self.assert_stays(f"/// {text}\n")

    def test_a_code_block_stays_and_the_text_behind_it_does_not(self) -> None:
        block = f"/// ````text\n/// ```\n/// {LONG}\n/// ````\n"
        self.assert_wraps(f"{block}/// {LONG}\n", f"{block}/// {words(19)}\n/// {words(6)}\n")

    def test_links_code_spans_and_quantities_are_not_broken(self) -> None:
        for piece in ("([a b c](d)).", "[`a[0]` b][c]", "`a  b c d`", "``a ` b c``", "1,000 ms"):
            self.assert_wraps(f"/// {words(18)} {piece}\n", f"/// {words(18)}\n/// {piece}\n")

    def test_a_link_that_fits_no_line_stays(self) -> None:
        self.assert_stays(f"/// a\n/// b\n/// [{LONG}](c)\n")

    def test_no_line_begins_with_what_would_end_the_paragraph(self) -> None:
        for mark in ("-", "+", "*", "1.", "23)", "#", ">", ">=", "|", "===", "~~~", "[a]:", "<b>"):
            self.assert_wraps(f"// {words(19)} ab {mark} c\n", f"// {words(19)}\n// ab {mark} c\n")

    def test_literals_and_comments_beside_code_stay(self) -> None:
        self.assert_stays(f'let a = "\\"\n// {LONG}\n";\n')
        self.assert_stays(f'let a = br#""\n// {LONG}\n"#;\n')
        self.assert_stays(f"/*\n// {LONG}\n*/\n")
        self.assert_stays(f"let a = 1; // {LONG}\n")

    def test_a_quote_in_a_character_or_a_comment_begins_no_string(self) -> None:
        for code in ("f('\"');", "f('\\'', '\"');", "fn f<'a>(b: &'a u8) {}", 'f(); // "'):
            self.assert_wraps(
                f'{code}\n// {LONG}\n"";', f'{code}\n// {words(19)}\n// {words(6)}\n"";'
            )

    def test_the_texts_of_help_stay_and_those_of_other_items_do_not(self) -> None:
        other = f"/// {LONG}\n#[derive(Debug)]\nstruct A;\n"
        wrapped = f"/// {words(19)}\n/// {words(6)}\n#[derive(Debug)]\nstruct A;\n"
        command = (
            f"/// {LONG}\n#[derive(Debug, clap::Subcommand)]\n"
            f"enum B {{\n    C {{ d: [u8; 2] }},\n    /// {LONG}\n    E,\n}}\n"
        )
        self.assert_wraps(other + command + other, wrapped + command + wrapped)


class Command(unittest.TestCase):
    def test_a_check_fails_until_the_files_are_wrapped(self) -> None:
        with tempfile.TemporaryDirectory() as root:
            command = [sys.executable, wrap_comments.__file__, root]
            empty = subprocess.run(command, check=False, capture_output=True)
            self.assertEqual(empty.returncode, 2)

            source = f"mod a;\n// {LONG}\n"
            file = Path(root, "src/lib.rs")
            built = Path(root, "target/built.rs")
            for path in (file, built):
                path.parent.mkdir()
                path.write_text(source)

            check = subprocess.run([*command, "--check"], check=False, capture_output=True)
            self.assertEqual(check.returncode, 1)
            self.assertIn(f"{file}:2: ", check.stdout.decode())
            self.assertEqual(file.read_text(), source)

            subprocess.run(command, check=True)
            subprocess.run([*command, "--check"], check=True)
            self.assertEqual(file.read_text(), wrap(source))
            self.assertEqual(built.read_text(), source)


if __name__ == "__main__":
    unittest.main()
