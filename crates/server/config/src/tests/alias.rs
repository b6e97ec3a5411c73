//! Tests of `quiesce-after`, the alias of `rest-after`.

use clap::{Args, Command, FromArgMatches};

use super::*;

fn parse_flags(flags: &[&str]) -> Result<BTreeMap<Key, String>, clap::Error> {
    let command = ConfigArgs::augment_args(Command::new("kvnode").no_binary_name(true));
    Ok(ConfigArgs::from_arg_matches(&command.try_get_matches_from(flags)?)?.into_layer())
}

#[test]
fn both_names_work_in_every_layer_with_the_usual_precedence() {
    for name in ["rest-after", "quiesce-after"] {
        let flags = parse_flags(&[&format!("--{name}=1s")]).unwrap();
        assert_eq!(flags, [(Key::RestAfter, "1s".to_owned())].into());

        let file = format!("{name} = '3s'");
        let start = Start { file: Some(&file), ..Start::default() };
        assert_eq!(effective(&start, Key::RestAfter), pair("3s", "node.toml:1"));

        for variable in ["QUORATE_REST_AFTER", "QUORATE_QUIESCE_AFTER"] {
            let start = Start { variables: &[(variable, "2s")], ..start };
            let source = format!("environment {variable}");
            assert_eq!(effective(&start, Key::RestAfter), pair("2s", &source));
            assert!(start.environment().warnings().is_empty());
        }
    }
}

#[test]
fn both_names_in_one_layer_are_rejected() {
    assert!(parse_flags(&["--rest-after=1s", "--quiesce-after=2s"]).is_err());

    let variables = &[("QUORATE_REST_AFTER", "1s"), ("QUORATE_QUIESCE_AFTER", "2s")];
    assert_eq!(
        Start { variables, ..Start::default() }.error(),
        "QUORATE_REST_AFTER and its alias QUORATE_QUIESCE_AFTER are both set; unset one"
    );

    let file = Some("quiesce-after = '1s'\nrest-after = '2s'");
    assert_eq!(
        Start { file, ..Start::default() }.error(),
        "node.toml:2: rest-after is also set under another name at node.toml:1"
    );
}
