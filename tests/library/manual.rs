//! Makes sure that a test runs the code that the manual or a doc comment shows.

/// Finds the code of `page` from `beginning` to the end of its block, and asserts that `test` has
/// the same lines.
#[track_caller]
pub(crate) fn assert_shown(page: &str, beginning: &str, test: &str) {
    let start = page.find(beginning).expect(beginning);
    let (code, _) = page[start..].split_once("```").expect("the block ends");
    let code = visible_lines(code);
    assert!(visible_lines(test).contains(&code), "no test has:\n{code}");
}

/// Drops indentation, empty lines, the marks of doc comments, and the lines that rustdoc hides.
fn visible_lines(code: &str) -> String {
    code.lines()
        .map(|line| line.trim().trim_start_matches("///").trim())
        .filter(|line| !line.is_empty() && !line.starts_with("# "))
        .collect::<Vec<_>>()
        .join("\n")
}
