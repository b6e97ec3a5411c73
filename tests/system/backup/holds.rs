//! `kvctl backup holds` and `kvctl backup release`.

use std::fs;

use quorate_proto::v1::HoldRequest;
use serde_json::json;

use super::backups::location;
use super::support::{command, kvctl, kvctl_fails, kvctl_json, small_cluster};

#[tokio::test]
async fn holds_are_listed_with_their_sizes_and_released_by_name() {
    let cluster = small_cluster().await;
    let (client, at) = (cluster.client(), location(&cluster));
    kvctl(&cluster, "keyspace create app --shards 1");
    kvctl(&cluster, &format!("backup create {at}"));
    client.keyspace("app").put("k", vec![0; 10_000]).await.unwrap();
    client.keyspace("app").delete("k").await.unwrap();
    let hold = kvctl_json(&cluster, "backup holds -k app");
    assert!((10_000..30_000).contains(&hold["bytes"].as_u64().unwrap()), "{hold}");
    assert_eq!(hold["oldest"], true);
    let name = hold["name"].as_str().unwrap();

    let keyspaces = vec!["app".into()];
    client
        .hold(HoldRequest { keyspaces, name: "standby".into(), ..Default::default() })
        .await
        .unwrap();
    kvctl(&cluster, "keyspace mode app read-only");
    assert!(kvctl_fails(&cluster, "backup release standby", 5).contains("promote"));
    kvctl(&cluster, "keyspace mode app active");
    fs::create_dir(cluster.directory().join("standby")).unwrap();
    for (flag, code) in [("", 2), ("--hold", 0)] {
        let mut release = command(&cluster.endpoints(), &format!("backup release {flag} standby"));
        let output = release.current_dir(cluster.directory()).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }

    fs::rename(&at, format!("{at}-moved")).unwrap();
    assert!(kvctl_fails(&cluster, &format!("backup release {at}-moved"), 5).contains(name));
    kvctl_fails(&cluster, &format!("backup release {name} -k typo"), 2);
    for (flag, released) in [("-k app", json!(["app"])), ("", json!(["default"])), ("", json!([]))]
    {
        let result = kvctl_json(&cluster, &format!("backup release {name} {flag}"));
        assert_eq!(result["keyspaces"], released);
    }
    assert_eq!(kvctl(&cluster, "backup holds"), "");
}
