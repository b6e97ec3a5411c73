//! Tests that the HTML report is complete, escaped and bounded in size.

use super::write_report;
use crate::event::{Event, Fault, FaultState, Header};
use crate::history::History;
use crate::report::{Counts, Finding, Report, Verdict};
use crate::response::{Response, Row};
use crate::step::{Action, Step};

const MS: u64 = 1_000_000;

/// An operation of one process from one moment to another, in milliseconds.
fn put(process: u64, (from, to): (u64, u64), key: &str) -> [Event; 2] {
    let request = Step::put(key, from as i64).into();
    let answer = Response::new(None, vec![Row::at(key, from)]);
    let ok = Event::Ok { at: to * MS, process, answer, write: None };
    [Event::Invoke { at: from * MS, process, request }, ok]
}

fn fault(at: u64, kind: &str, target: &str, state: FaultState) -> Event {
    let (kind, target) = (kind.to_owned(), target.to_owned());
    Event::Fault(Fault { at: at * MS, kind, target, state, restarts: Vec::new() })
}

fn history(workload: &str, mut events: Vec<Event>) -> History {
    events.sort_by_key(Event::at);
    History::of(Header::new(workload), events).expect("a history")
}

fn report(history: &History, findings: Vec<Finding>, undecided: &[&str]) -> Report {
    Report::new(history, findings, undecided.iter().map(|why| (*why).to_owned()).collect())
}

fn page(history: &History, report: &Report, facts: &[(&str, &str)]) -> String {
    let mut out = Vec::new();
    write_report(history, report, facts, &mut out).expect("memory takes it");
    String::from_utf8(out).expect("text")
}

#[test]
fn no_text_of_a_history_is_markup() {
    const EVIL: &str = "<evil a='\"&amp;";
    const HARMLESS: &str = "&lt;evil a=&#39;&quot;&amp;amp;";
    let mut events = Vec::from(put(1, (1, 2), EVIL));
    events.push(fault(1, EVIL, EVIL, FaultState::Installed));
    let request = Step::get("b").into();
    events.push(Event::Invoke { at: 3 * MS, process: 1, request });
    events.push(Event::Fail { at: 4 * MS, process: 1, reason: EVIL.into() });
    let history = history(EVIL, events);
    let mut finding = Finding::new("stale read", EVIL.into(), vec![0]);
    finding.prefix = vec![1];
    let report = report(&history, vec![finding], &[EVIL]);
    let page = page(&history, &report, &[(EVIL, EVIL), ("command", EVIL)]);
    assert!(!page.contains("<evil"), "a text has become an element");
    assert!(!page.contains("evil a='"), "a text ends an attribute");
    // The title, three facts, the count and four places of the fault, the finding, what is
    // undecided; and the operations, in the drawing of the finding and in that of the run: the key
    // is twice in each.
    assert_eq!(page.matches(HARMLESS).count(), 1 + 3 + 1 + 4 + 1 + 1 + 2 * (2 + 1));
}

#[test]
fn bands_are_the_faults() {
    use FaultState::{Installed, Skipped, Undone};
    let mut events = Vec::from(put(1, (0, 1000), "a"));
    events.extend([
        fault(100, "partition", "n1", Installed),
        fault(200, "partition", "n2", Installed),
        fault(250, "partition", "n3", Skipped),
        fault(300, "partition", "n1", Undone),
        fault(400, "kill", "n1", Installed),
    ]);
    let history = history("w", events);
    let page = page(&history, &report(&history, Vec::new(), &[]), &[]);
    let (_, bands) = page.split_once("<div class=back>").expect("bands");
    let (bands, _) = bands.split_once("</div>").expect("their end");
    let expected = "<i class=band style=\"--a:10000;--b:30000\"></i>\
                    <i class=band style=\"--a:20000;--b:100000\"></i>\
                    <i class=moment style=\"--a:40000;--b:40000\"></i>";
    assert_eq!(bands, expected, "in hundred-thousandths of the run");
    for words in ["partition n1, at 0.100 s, for 200 ms", "kill n1, at 0.400 s"] {
        assert!(page.contains(&format!("data-w=\"{words}\"")), "{words}");
    }
}

#[test]
fn counts_are_those_of_the_report() {
    let history = history("w", put(1, (0, 1), "a").into());
    let faults = [("kill".to_owned(), 17)].into();
    let counts = Counts { answered: 1_234_567, failed: 89, unknown: 1000, faults };
    let report = Report { counts, ..report(&history, Vec::new(), &["no time"]) };
    assert_eq!(report.verdict, Verdict::Unknown);
    let page = page(&history, &report, &[]);
    for count in [
        "<h1>Unknown</h1><p>No violation was found, but no time.</p>",
        "<b>1,234,567</b> answered",
        "<b>89</b> failed",
        "<b>1,000</b> of unknown",
        "<b>17</b> × kill",
    ] {
        assert!(page.contains(count), "{count}");
    }
}

#[test]
fn each_operation_of_a_finding_is_drawn() {
    let events = (0..100).flat_map(|at| put(at % 7, (at * 10, at * 10 + 15), &format!("key{at}.")));
    let history = history("w", events.collect());
    let mut finding = Finding::new("not linearizable", "a sentence".into(), vec![98, 3, 97]);
    finding.prefix = (10..90).collect();
    let page = page(&history, &report(&history, vec![finding], &[]), &[]);
    let (_, story) = page.split_once("a sentence").expect("the finding");
    let (story, _) = story.split_once("</details>").expect("its end");
    let rows: Vec<&str> = story.lines().filter(|line| line.contains("<li")).collect();
    let drawn = |at: usize, class: &str| {
        let key = format!("put key{at}. ");
        rows.iter().any(|row| row.contains(&key) && row.contains(class) && row.contains("width:"))
    };
    assert!([98, 3, 97].iter().all(|at| drawn(*at, "<li class=bad>")), "{story}");
    assert!((66..90).all(|at| drawn(at, "<li>")), "the end of the order");
    assert_eq!(rows.len(), 3 + 24);
    assert!(
        story.contains("start=57"),
        "the 57th operation of the order is the first that is shown"
    );
}

/// A run in which everything is large: texts, and the numbers of operations, processes, faults and
/// findings.
#[test]
fn a_page_stays_small() {
    const OPERATIONS: u64 = 200_000;
    const PROCESSES: u64 = 1000;
    let mut events = Vec::new();
    for number in 0..OPERATIONS {
        let (at, process) = (number * MS, number % PROCESSES);
        let request = Step::new("a long key of a list", Action::Append(number as i64)).into();
        events.push(Event::Invoke { at, process, request });
        let (at, reason) = (at + MS * (1 + number % 900), "a long reason ".repeat(20));
        events.push(match number % 3 {
            0 => {
                let list: Vec<i64> = (0..100).collect();
                let answer = Response::new(None, vec![Row::value("a long key", 1, list)]);
                Event::Ok { at, process, answer, write: None }
            }
            1 => Event::Fail { at, process, reason },
            _ => Event::Info { at, process, reason, write: None },
        });
        if number % 400 == 0 {
            events.push(fault(number, "partition", "n1 → n2, n3, n4, n5", FaultState::Installed));
        }
    }
    let history = history("w", events);
    let findings = (0..1000).map(|number| {
        let operations = (number..number + 300).collect();
        let finding = Finding::new("G2", "a long sentence ".repeat(1000), operations);
        Finding { prefix: (0..1000).collect(), ..finding }
    });
    let report = report(&history, findings.collect(), &["a long reason"; 10_000]);
    let page = page(&history, &report, &[]);
    eprintln!("{} bytes", page.len());
    assert!(page.len() < 3_000_000);
}

#[test]
fn an_empty_run_has_a_page() {
    let history = history("w", Vec::new());
    let page = page(&history, &report(&history, Vec::new(), &[]), &[]);
    assert!(page.contains("<h1>Valid</h1>") && page.contains("Nothing was recorded."));
}
