//! The machine's load, which tells a starved test from a stalled product.

use std::sync::Once;
use std::{fs, panic};

/// Describes how much of the last 10 and 60 seconds some task spent waiting for each resource.
#[must_use]
pub fn describe() -> String {
    let resources = [("CPU", "cpu"), ("disk", "io"), ("memory", "memory")].map(|(name, file)| {
        let text = fs::read_to_string(format!("/proc/pressure/{file}")).unwrap_or_default();
        format!("{name} {}", averages(&text).as_deref().unwrap_or("unknown"))
    });
    format!("pressure over 10 s/60 s: {}", resources.join(", "))
}

/// Makes every later panic in this process print the pressure, because a timeout can surface as
/// any failed request or assertion.
pub(crate) fn print_on_panic() {
    static INSTALLED: Once = Once::new();
    // The hook cannot be changed during a panic, and destructors may wait for something.
    if std::thread::panicking() {
        return;
    }
    INSTALLED.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            previous(info);
            eprintln!("{}", describe());
        }));
    });
}

fn averages(text: &str) -> Option<String> {
    let some = text.lines().find_map(|line| line.strip_prefix("some "))?;
    let field = |name: &str| some.split(' ').find_map(|it| it.strip_prefix(name));
    Some(format!("{}%/{}%", field("avg10=")?, field("avg60=")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_averages_are_those_of_some_tasks() {
        let text = "some avg10=91.50 avg60=40.25 avg300=9.00 total=7\n\
                    full avg10=1.00 avg60=2.00 avg300=3.00 total=4\n";
        assert_eq!(averages(text).as_deref(), Some("91.50%/40.25%"));
        assert_eq!(averages(""), None);
    }
}
