//! Aliases for the module paths of earlier releases in `--log-level` filters.
//!
//! A filter selects log lines by module path, so moving a module would silently break it.

/// Each line holds the released path of a module that logs, and its current path.
const MOVED_MODULES: &str = include_str!("moved_modules.txt");

fn moved_modules() -> impl Iterator<Item = (&'static str, &'static str)> {
    MOVED_MODULES.lines().filter_map(|line| line.split_once(' '))
}

/// Adds a directive for each moved module that `filter` selects only by its released path.
pub fn expand(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(str::trim)
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    // Of two directives with the same target the later one wins, so the most specific goes last.
    directives.sort_by_key(|(target, _)| target.len());
    let mut expanded = String::new();
    for (target, rest) in directives {
        for (released, current) in moved_modules() {
            if released.starts_with(target) && !current.starts_with(target) {
                expanded.extend([current, rest, ","]);
            }
        }
    }
    expanded + filter
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tracing::Level;
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn scheduler_logs_debug(filter: &str) -> bool {
        let filter = EnvFilter::try_new(expand(filter)).unwrap();
        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(filter),
            || tracing::enabled!(target: "quorate_controller::scheduler", Level::DEBUG),
        )
    }

    #[test]
    fn released_paths_select_moved_modules() {
        for (filter, expected) in [
            ("info", false),
            ("info,quorate_shape=debug", true),
            ("info,quorate_shape::mover=debug", true),
            ("info,quorate_shape::births=debug", false),
            ("info,quorate_controller=debug", true),
            ("debug,quorate_shape=warn", false),
            ("quorate_shape::mover=debug,quorate_shape=warn", true),
            ("quorate_controller::scheduler=warn,quorate_shape=debug", false),
        ] {
            assert_eq!(scheduler_logs_debug(filter), expected, "{filter}");
        }
    }

    #[test]
    fn current_paths_exist() {
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for (_, current) in moved_modules() {
            let (name, module) = current.split_once("::").unwrap_or((current, "lib"));
            let name = name.trim_start_matches("quorate_").replace('_', "-");
            let file = format!("{name}/src/{}.rs", module.replace("::", "/"));
            let exists = |group| crates.join(group).join(&file).exists();
            assert!(
                [".", "common", "core", "server"].into_iter().any(exists),
                "{current} has moved"
            );
        }
    }
}
