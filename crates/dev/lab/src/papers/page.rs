//! What comes of a paper: Markdown, printed as it grows, and figures.

use super::figure::Figure;
use anyhow::{Context, Result};
use std::path::Path;

pub struct Page {
    text: String,
    figures: Vec<(&'static str, Figure)>,
}

impl Page {
    pub fn new(title: &str, introduction: &str) -> Self {
        let mut page = Self { text: String::new(), figures: Vec::new() };
        page.line(&format!("# {title}"));
        page.say(introduction);
        page
    }

    fn line(&mut self, line: &str) {
        println!("{line}");
        self.text.extend([line, "\n"]);
    }

    /// A paragraph or more.
    pub fn say(&mut self, text: &str) {
        self.line(&format!("\n{text}"));
    }

    /// Begins a table: the titles of its columns, with ` | ` between them. All but the first hold numbers.
    pub fn table(&mut self, titles: &str) {
        self.say(&format!("| {titles} |\n|---|{}", "---:|".repeat(titles.matches('|').count())));
    }

    pub fn row(&mut self, cells: &str) {
        self.line(&format!("| {cells} |"));
    }

    /// `name` is that of its file.
    pub fn figure(&mut self, name: &'static str, figure: Figure) {
        self.text += &format!("\n![{}]({name}.svg)\n", figure.title);
        self.figures.push((name, figure));
    }

    pub fn write(mut self, folder: &Path, name: &str, quick: bool) -> Result<()> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        self.say(&format!(
            "Made by `pollux-lab papers {name}{}`. The VM, its backup, the switch and the clients shared {processors} processors.",
            if quick { " --quick" } else { "" }
        ));
        for (name, figure) in &self.figures {
            figure.draw(&folder.join(format!("{name}.svg")))?;
        }
        let path = folder.join(format!("{name}.md"));
        std::fs::write(&path, self.text).with_context(|| format!("cannot write {}", path.display()))
    }
}

/// A number of a paper's, if it has one.
pub fn theirs(number: Option<f64>) -> String {
    number.map_or("–".into(), |number| format!("{number:.2}"))
}
