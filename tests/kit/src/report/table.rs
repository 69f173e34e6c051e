//! A table of results, for a terminal or for a document.

/// Rows of cells below a header. The first column names the row.
#[derive(Debug, Clone)]
pub struct Table {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new(header: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            header: header.into_iter().map(Into::into).collect(),
            rows: Vec::new(),
        }
    }

    pub fn add_row(&mut self, cells: impl IntoIterator<Item = impl Into<String>>) {
        let row: Vec<String> = cells.into_iter().map(Into::into).collect();
        assert_eq!(
            row.len(),
            self.header.len(),
            "{row:?} does not fit {:?}",
            self.header
        );
        self.rows.push(row);
    }

    /// Aligns the first column to the left, and the others to the right.
    pub fn text(&self) -> String {
        let widths: Vec<usize> = (0..self.header.len())
            .map(|column| self.width_of(column))
            .collect();

        let mut text = String::new();
        for row in self.lines() {
            let mut line = format!("{:<width$}", row[0], width = widths[0]);
            for (cell, width) in row.iter().zip(&widths).skip(1) {
                line += &format!("  {cell:>width$}");
            }
            text += line.trim_end();
            text.push('\n');
        }
        text
    }

    pub fn markdown(&self) -> String {
        let mut text = markdown_line(&self.header);
        text += &"|---".repeat(self.header.len());
        text += "|\n";
        for row in &self.rows {
            text += &markdown_line(row);
        }
        text
    }

    fn lines(&self) -> impl Iterator<Item = &Vec<String>> {
        std::iter::once(&self.header).chain(&self.rows)
    }

    fn width_of(&self, column: usize) -> usize {
        self.lines()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    }
}

fn markdown_line(cells: &[String]) -> String {
    let escaped: Vec<String> = cells
        .iter()
        .map(|cell| cell.replace('|', "\\|").replace('\n', " "))
        .collect();
    format!("| {} |\n", escaped.join(" | "))
}
