//! The output of `top` and `events --all`.

use std::io;

use quorate_proto::escape::controls;

use super::encoding::escape;
use super::format::Format;
use super::json::Object;
use super::message::to_json;
use super::table::{Align, Column, Severity, Table};
use super::wire::{
    ActivityPoint, ClusterEvent, GetActivityResponse, GetOverviewResponse, LoadSource, SlowCall,
    std_duration,
};
use super::{Output, describe};

/// The headings of [`rates`].
const RATES: [&str; 6] = ["READS/S", "WRITES/S", "ERRORS/S", "P50 MS", "P99 MS", "DISK"];
/// The headings of the rates of a [`LoadSource`].
const LOAD: [&str; 4] = ["READS/S", "WRITES/S", "RANGES/S", "REFUSED/S"];

impl Output {
    /// Prints the problems and the activity, with up to `limit` rows of each ranking.
    pub fn top(
        &mut self,
        overview: &GetOverviewResponse,
        activity: &GetActivityResponse,
        limit: usize,
    ) -> io::Result<()> {
        match self.format_or(Format::Table) {
            Format::Json => {
                let both = Object::new()
                    .with("overview", to_json("GetOverviewResponse", overview))
                    .with("activity", to_json("GetActivityResponse", activity));
                return self.json(&both.into());
            }
            Format::Table => self.problems(overview)?,
            Format::Raw | Format::Tsv => {}
        }
        let nodes = activity
            .nodes
            .iter()
            .map(|it| rates(format!("n{}", it.node_id), &it.point.clone().unwrap_or_default()));
        self.section("node", &[&["NODE"], &RATES[..]].concat(), nodes.collect())?;
        self.sources(activity, limit)?;
        self.rankings(activity, limit)?;
        let history = activity.history.iter().map(|it| rates(describe::time(it.clock_ms), it));
        self.section("history", &[&["TIME"], &RATES[..]].concat(), history.collect())?;
        self.section(
            "replica",
            &["REPLICA ON", "ROLE", "TERM", "LAST", "COMMIT", "APPLIED"],
            replicas(overview),
        )?;
        self.section("link", &["LINK FROM", "TO", "ROUND TRIP"], links(overview))
    }

    fn problems(&mut self, overview: &GetOverviewResponse) -> io::Result<()> {
        overview.health.iter().try_for_each(|it| self.line(controls(&it.summary)))?;
        overview.problems.iter().try_for_each(|it| {
            self.line(format!("  • {}\n    {}", controls(&it.description), controls(&it.remedy)))
        })
    }

    fn sources(&mut self, activity: &GetActivityResponse, limit: usize) -> io::Result<()> {
        let rows = |all: &[LoadSource], names: fn(&LoadSource) -> Vec<&[u8]>| {
            let row = |it: &LoadSource| -> Vec<String> {
                let rates =
                    [it.reads, it.writes, it.ranges, it.refused].map(|it| format!("{it:.1}"));
                names(it).into_iter().map(escape).chain(rates).collect()
            };
            Vec::from_iter(all.iter().take(limit).map(row))
        };
        let users = rows(&activity.users, |it| vec![it.user.as_bytes()]);
        self.section("user", &[&["USER"], &LOAD[..]].concat(), users)?;
        let addresses = rows(&activity.addresses, |it| vec![it.address.as_bytes()]);
        self.section("address", &[&["CLIENT ADDRESS"], &LOAD[..]].concat(), addresses)?;
        let keyspaces = rows(&activity.keyspaces, |it| vec![it.keyspace.as_bytes()]);
        self.section("keyspace", &[&["KEYSPACE"], &LOAD[..]].concat(), keyspaces)?;
        let prefixes = rows(&activity.prefixes, |it| vec![&it.prefix[..], it.keyspace.as_bytes()]);
        self.section("prefix", &[&["HOT PREFIX", "KEYSPACE"], &LOAD[..]].concat(), prefixes)
    }

    fn rankings(&mut self, activity: &GetActivityResponse, limit: usize) -> io::Result<()> {
        let heat = |name: String, keyspace: &str, reads: f32, writes: f32| {
            vec![name, controls(keyspace), format!("{reads:.1}"), format!("{writes:.1}")]
        };
        let shards = activity
            .shards
            .iter()
            .take(limit)
            .map(|it| heat(it.shard.to_string(), &it.keyspace, it.reads, it.writes));
        self.section("shard", &["HOT SHARD", "KEYSPACE", "READS/S", "WRITES/S"], shards.collect())?;
        let keys = activity
            .hot_keys
            .iter()
            .take(limit)
            .map(|it| heat(escape(&it.key), &it.keyspace, it.reads, it.writes));
        self.section("key", &["HOT KEY", "KEYSPACE", "READS/S", "WRITES/S"], keys.collect())?;
        let locks = activity
            .locks
            .iter()
            .take(limit)
            .map(|it| vec![escape(&it.key), controls(&it.keyspace), it.waiters.to_string()]);
        self.section("lock", &["LOCK", "KEYSPACE", "WAITERS"], locks.collect())?;
        // Scripts read the stages as the rest of a TSV line.
        let has_names = self.format_or(Format::Table) == Format::Table;
        let slow = activity.slow_requests.iter().take(limit).map(|it| slow_request(it, has_names));
        self.section(
            "slow",
            &[
                "SLOW REQUEST",
                "ENDED",
                "NODE",
                "METHOD",
                "CODE",
                "TOOK",
                "KEYSPACE",
                "USER",
                "STAGES",
            ],
            slow.collect(),
        )
    }

    /// Prints a table unless it is empty, or TSV lines that start with `name`.
    fn section(
        &mut self,
        name: &str,
        headings: &[&'static str],
        rows: Vec<Vec<String>>,
    ) -> io::Result<()> {
        if rows.is_empty() || self.format_or(Format::Table) != Format::Table {
            return rows.iter().try_for_each(|row| self.fields(&[name, &row.join("\t")]));
        }
        let align = |heading| {
            if RATES.contains(heading) || LOAD.contains(heading) {
                Align::Right
            } else {
                Align::Left
            }
        };
        let mut table =
            Table::new(&Vec::from_iter(headings.iter().map(|it| Column(it, align(it)))));
        rows.into_iter().for_each(|row| table.row(Severity::Plain, row));
        self.line("")?;
        self.table(&table)
    }

    /// Prints an event in the form of [`Self::event`].
    pub fn cluster_event(&mut self, event: &ClusterEvent) -> io::Result<()> {
        let time = describe::time(event.clock_ms);
        if self.format_or(Format::Tsv) != Format::Json {
            return self.fields(&[&time, &escape(event.description.as_bytes())]);
        }
        let (mut fields, object) = (
            to_json("ClusterEvent", event),
            Object::new().with("time", time).with("event", &*event.description),
        );
        let names = ["kind", "node_id", "observers", "shards", "terms"].into_iter();
        self.json(&names.fold(object, |object, name| object.with(name, fields[name].take())).into())
    }
}

fn rates(name: String, point: &ActivityPoint) -> Vec<String> {
    let numbers = [point.reads, point.writes, point.errors];
    let millis = |it| format!("{:.1}", std_duration(&it).as_secs_f64() * 1e3);
    [name]
        .into_iter()
        .chain(numbers.map(|it| format!("{it:.1}")))
        .chain([point.p50, point.p99].map(|it| it.map_or_else(|| "-".to_owned(), millis)))
        .chain([describe::bytes(point.disk_bytes)])
        .collect()
}

fn slow_request(request: &SlowCall, has_names: bool) -> Vec<String> {
    let time = |it: Option<_>| format!("{:.1?}", std_duration(&it.unwrap_or_default()));
    let stages = request.stages.iter().map(|it| format!("{} {}", it.name, time(it.after)));
    let mut cells = vec![
        request.request_id.clone(),
        describe::time(request.clock_ms),
        format!("n{}", request.node_id),
        request.method.clone(),
        request.code.clone(),
        time(request.took),
    ];
    if has_names {
        let names = [request.keyspace.as_str(), request.user.as_str()];
        cells.extend(names.map(|it| String::from(if it.is_empty() { "-" } else { it })));
    }
    cells.push(Vec::from_iter(stages).join(", "));
    cells.iter().map(|it| escape(it.as_bytes())).collect()
}

fn links(overview: &GetOverviewResponse) -> Vec<Vec<String>> {
    let statuses = overview.nodes.iter().filter_map(|it| it.status.as_ref());
    let links = statuses.flat_map(|it| it.peers.iter().map(|peer| (it.node_id, peer)));
    let rows = links.map(|(from, peer)| {
        let time = match &peer.round_trip {
            Some(time) => format!("{:.1?}", std_duration(time)),
            None if peer.connected => "-".to_owned(),
            None => "down".to_owned(),
        };
        vec![format!("n{from}"), format!("n{}", peer.node_id), time]
    });
    rows.collect()
}

fn replicas(overview: &GetOverviewResponse) -> Vec<Vec<String>> {
    let statuses = overview.nodes.iter().filter_map(|it| it.status.as_ref());
    let replicas = statuses.flat_map(|it| it.replicas.iter().map(|replica| (it.node_id, replica)));
    let rows = replicas.map(|(node, it)| {
        let role = it.role().as_str_name().trim_start_matches("REPLICA_ROLE_").to_lowercase();
        let numbers = [it.term, it.last, it.commit, it.applied].map(|it| it.to_string());
        [format!("n{node}"), role].into_iter().chain(numbers).collect()
    });
    rows.collect()
}
