//! `kvctl apply`.

use std::fs;

use quorate_tests::ClusterOptions;

use crate::security::{anonymous, kvctl, start_with};

const FILE: &str = r#"
[keyspaces.k8s]
etcd = true

[keyspaces.shop]
shards = 1.0
max-bytes = "1GiB"

[roles.clerk]
grants = [{ rights = ["read", "write"], keyspace = "shop", prefix = "a/" }]

[users.ada]
roles = ["clerk"]
password-file = "password"
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_planned_applied_repeated_and_changed() {
    let cluster = start_with(ClusterOptions::of(1, 1, &[])).await;
    cluster.enable_auth().await;
    let [file, password] = ["cluster.toml", "password"].map(|it| cluster.directory().join(it));
    let apply = |text: &str, flags: &str, code: i32, words: &str| {
        fs::write(&file, text).expect("a file");
        let line = format!("--timeout 30s apply {}{flags}", file.display());
        let output = kvctl(&cluster, &cluster.admin().expect("TLS"), &line, "", code);
        assert!(output.contains(words), "{output}");
        output
    };
    fs::write(&password, "first password\r\n").expect("a file");
    let planned = apply(FILE, " --dry-run", 0, "dry run: 4 changes");
    assert!(!planned.contains("a grant names"), "the file creates the keyspace: {planned}");
    apply(&FILE.replace("[\"clerk\"]", "[\"typo\"]"), "", 2, "no role \"typo\"");
    apply(FILE, "", 0, "4 changes");

    let ada = cluster.client_with(Some(&anonymous(&cluster))).keyspace("shop");
    ada.login("ada", "first password").await.expect("a login");
    apply(&format!("\u{feff}{}", FILE.replace('\n', "\r\n")), "", 0, "nothing to change");
    ada.put("a/1", "v").await.expect("the login lasts");

    apply(&FILE.replace("etcd = true", ""), "", 5, "differs in `etcd`");
    fs::write(&password, "second password").expect("a file");
    apply(&FILE.replace("a/", "b/").replace("1GiB", "2GiB"), "", 0, "3 changes");
    ada.login("ada", "second password").await.expect("a login");
    ada.put("b/1", "v").await.expect("the new grant");
    ada.get("a/1").await.expect_err("the old grant is gone");

    let less = "[keyspaces.k8s]\netcd = true\n[users.ada]\nroles = []";
    apply(less, "", 0, "kept: keyspace shop, role clerk");
    ada.get("b/1").await.expect_err("the role is gone");
    let admin = cluster.client().keyspace("shop");
    assert_eq!(admin.get("a/1").await.expect("a get").value, "v");
    let shop = admin.describe_keyspace("shop").await.expect("its status").keyspace.unwrap();
    assert_eq!(shop.settings().max_bytes, 2 << 30);
    apply("[keyspaces.shop]\nmax-bytes = []", "", 0, "1 change");
    apply("[keyspaces.shop]\nreplicas = 2", "", 2, "keyspaces.shop: ");

    let grant = |name: &str| format!("{{ rights = ['read'], keyspace = '{name}', exact = 'k' }}");
    let grants = ["shpo", "shop", "*", "default"].map(grant).join(", ");
    let misspelt = format!("[roles.clerk]\ngrants = [{grants}]");
    for flags in [" --dry-run", ""] {
        apply(&misspelt, flags, 0, "a grant names the keyspace shpo, which is neither");
    }
    apply(&misspelt, " -o json", 0, r#""missing_keyspaces":["shpo"]"#);
}
