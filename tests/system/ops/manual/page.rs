//! Extracts the code blocks and commands of a Markdown page.

use std::fs;

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag};
use quorate_tests::binaries::repository;

/// A fenced code block.
pub struct Block {
    /// The nearest heading above the block.
    pub heading: String,
    pub language: String,
    pub text: String,
    /// Whether a `<!-- not run: REASON -->` line precedes the block.
    pub is_skipped: bool,
}

/// A shell command and the output that the page shows for it.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    pub command: String,
    pub output: Vec<String>,
}

/// Returns the paths of all pages, relative to the repository.
pub fn all() -> Vec<String> {
    let mut pages = vec!["README.md".to_owned()];
    for directory in ["docs", "docs/internals"] {
        for entry in fs::read_dir(repository().join(directory)).expect(directory) {
            let name = entry.expect(directory).file_name();
            if name.to_string_lossy().ends_with(".md") {
                pages.push(format!("{directory}/{}", name.display()));
            }
        }
    }
    pages
}

pub fn read(page: &str) -> String {
    fs::read_to_string(repository().join(page)).expect(page)
}

fn events(markdown: &str) -> impl Iterator<Item = Event<'_>> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES)
}

pub fn blocks(markdown: &str) -> Vec<Block> {
    let (mut blocks, mut heading, mut is_skipped) = (Vec::new(), String::new(), false);
    let mut events = events(markdown);
    while let Some(event) = events.next() {
        let Event::Start(tag) = event else { continue };
        let inner = events.by_ref().take_while(|event| *event != Event::End(tag.to_end()));
        let text = inner.filter_map(|event| match event {
            Event::Text(text) | Event::Code(text) | Event::Html(text) => Some(text.into_string()),
            _ => None,
        });
        let follows_marker = std::mem::take(&mut is_skipped);
        match &tag {
            Tag::Heading { .. } => heading = text.collect(),
            Tag::HtmlBlock => is_skipped = text.collect::<String>().starts_with("<!-- not run: "),
            Tag::CodeBlock(CodeBlockKind::Fenced(language)) => blocks.push(Block {
                heading: heading.clone(),
                language: language.to_string(),
                text: text.collect::<String>().trim_end_matches('\n').to_owned(),
                is_skipped: follows_marker,
            }),
            Tag::CodeBlock(_) => panic!("an indented code block would not be tested: {heading}"),
            _ => {}
        }
    }
    blocks
}

/// Returns the code spans in the prose.
pub fn inline_code(markdown: &str) -> impl Iterator<Item = String> {
    events(markdown).filter_map(|event| match event {
        Event::Code(code) => Some(code.into_string()),
        _ => None,
    })
}

impl Block {
    /// Returns every line of an `sh` block, or the lines after a prompt in a `console` block.
    /// A command continues while a single quote is open.
    pub fn steps(&self) -> Vec<Step> {
        let prompt = match self.language.as_str() {
            "sh" => "",
            "console" => "$ ",
            _ => return Vec::new(),
        };
        let mut steps: Vec<Step> = Vec::new();
        for line in self.text.replace("\\\n", "").lines().filter(|line| !line.is_empty()) {
            let has_open_quote = |step: &&mut Step| step.command.matches('\'').count() % 2 == 1;
            if let Some(step) = steps.last_mut().filter(has_open_quote) {
                step.command.extend(["\n", line]);
            } else if let Some(command) = line.strip_prefix(prompt) {
                let command = command.split_once("  # ").map_or(command, |(code, _)| code);
                steps.push(Step { command: command.trim().to_owned(), output: Vec::new() });
            } else {
                steps.last_mut().expect("output follows a command").output.push(line.to_owned());
            }
        }
        steps
    }
}

impl Step {
    /// Whether `printed` has the expected lines in order. The amount of white space is ignored,
    /// and `...` matches any text.
    pub fn matches(&self, printed: &str) -> bool {
        let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut lines = printed.lines().map(squeeze);
        self.output.iter().all(|expected| lines.any(|line| matches(&squeeze(expected), &line)))
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("...") else { return pattern == text };
    let Some(rest) = text.strip_prefix(head) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| matches(tail, rest))
}

#[test]
fn transcripts_are_parsed_and_compared() {
    let page =
        "# A\n```console\n$ a \\\nb  # why\n1\nx ... z\n```\n<!-- not run: c -->\n```sh\nc\n```";
    let [first, second] = &blocks(page)[..] else { panic!("two blocks") };
    assert!(!first.is_skipped && second.is_skipped);
    let [step] = &first.steps()[..] else { panic!("one step") };
    assert_eq!(step.command, "a b");
    assert!(step.matches("1\nother\nx  é z"));
    for wrong in ["", "1", "11\nx y z", "x y z\n1", "1\nx y z!"] {
        assert!(!step.matches(wrong), "{wrong}");
    }
}
