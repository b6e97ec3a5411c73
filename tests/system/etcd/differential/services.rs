//! The same comparison for Lock, Election and Auth, through both JSON gateways.

use std::collections::BTreeSet;

use quorate_tests::needs::{Need, met};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::etcd::gateway::http;
use crate::etcd::{KEYSPACE, RealEtcd, start};

const REQUESTS: usize = 3_000;

struct Side {
    address: String,
    /// The last results of Campaign and Lock, which later requests refer to.
    leader: Value,
    key: Value,
}

impl Side {
    fn send(&mut self, path: &str, mut body: Value) -> Value {
        match path {
            "election/proclaim" | "election/resign" => body["leader"] = self.leader.clone(),
            "lock/unlock" => body["key"] = self.key.clone(),
            _ => {}
        }
        let (code, text) = http(&self.address, &format!("POST /v3/{path}"), &body.to_string())
            .expect("a response");
        let mut response: Value = text.parse().expect("JSON");
        match (code, path) {
            (200, "election/campaign") => self.leader = response["leader"].clone(),
            (200, "lock/lock") => self.key = response["key"].clone(),
            (200, _) => {}
            // etcd's Lock and Election report every error as UNKNOWN.
            _ if !path.starts_with("auth/") => return json!({ "message": response["message"] }),
            _ => return json!({ "message": response["message"], "code": response["code"] }),
        }
        remove_revisions(&mut response);
        response
    }
}

fn remove_revisions(value: &mut Value) {
    if let Value::Object(fields) = value {
        let removed = ["header", "rev", "create_revision", "mod_revision", "version"];
        fields.retain(|name, _| !removed.contains(&name.as_str()));
        fields.values_mut().for_each(remove_revisions);
    }
}

fn generate(random: &mut StdRng) -> (&'static str, Value) {
    let mut any = |choices: &[&'static str]| *choices.choose(random).expect("a choice");
    let (user, role, lease) = (any(&["ada", "bob"]), any(&["app", "ops"]), any(&["26", "-3", "7"]));
    let (name, value) = (any(&["YQ==", "Yg=="]), any(&["", "MQ==", "Mg=="]));
    // A key, an open range, and a range with one inside it and one next to it.
    let ranges = ["YQ==,", "eA==,AA==", "Yg==,ZQ==", "Yw==,ZA==", "ZQ==,Zg=="];
    let (key, end) = any(&ranges).split_once(',').expect("a comma");
    let perm =
        json!({ "permType": any(&["READ", "WRITE", "READWRITE"]), "key": key, "range_end": end });
    match random.random_range(0..28) {
        0 | 1 => ("auth/user/add", json!({ "name": user, "password": "password" })),
        2 => ("auth/user/get", json!({ "name": user })),
        3 => ("auth/user/list", json!({})),
        4 => ("auth/user/delete", json!({ "name": user })),
        5 => ("auth/user/changepw", json!({ "name": user, "password": "another one" })),
        6 => ("auth/user/grant", json!({ "user": user, "role": role })),
        7 => ("auth/user/revoke", json!({ "name": user, "role": role })),
        8 | 9 => ("auth/role/add", json!({ "name": role })),
        10 | 11 => ("auth/role/get", json!({ "role": role })),
        12 => ("auth/role/list", json!({})),
        13 => ("auth/role/delete", json!({ "role": role })),
        14..=16 => ("auth/role/grant", json!({ "name": role, "perm": perm })),
        17 => ("auth/role/revoke", json!({ "role": role, "key": key, "range_end": end })),
        18 | 19 => ("lease/grant", json!({ "ID": lease, "TTL": 3_600 })),
        20 => ("lease/revoke", json!({ "ID": lease })),
        21 => ("lock/lock", json!({ "name": "bA==", "lease": lease })),
        22 => ("lock/unlock", json!({})),
        23 => ("election/campaign", json!({ "name": name, "lease": lease, "value": value })),
        24 => ("election/proclaim", json!({ "value": value })),
        25 => ("election/resign", json!({})),
        _ => ("election/leader", json!({ "name": name })),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_elections_and_users_agree_with_etcd() {
    if !met("locks_elections_and_users_agree_with_etcd", Need::Etcd) {
        return;
    }
    let (cluster, etcd) = tokio::join!(start(1), RealEtcd::start());
    let [mut theirs, mut ours] = [etcd.endpoint(), cluster.etcd_endpoint(KEYSPACE, 1)]
        .map(|address| Side { address, leader: Value::Null, key: Value::Null });
    theirs.send("auth/role/add", json!({ "name": "root" }));
    let (mut random, mut outcomes) =
        (StdRng::seed_from_u64(quorate_tests::seed()), BTreeSet::new());
    for _ in 0..REQUESTS {
        let (path, body) = generate(&mut random);
        if !body["lease"].is_null() {
            let holder =
                &theirs.send("election/leader", json!({ "name": body["name"] }))["kv"]["lease"];
            if !holder.is_null() && *holder != body["lease"] {
                // It would wait.
                continue;
            }
        }
        let expected = theirs.send(path, body.clone());
        assert_eq!(ours.send(path, body.clone()), expected, "{path} {body}");
        outcomes.insert((path, expected["message"].to_string()));
    }
    assert!(outcomes.len() >= 40, "{outcomes:#?}");
}
