//! Five hosts, `a` to `e`, with one command line. It lists the first three, which are the founders.

use std::collections::BTreeMap;
use std::fs;
use std::process::{ChildStdin, Command};

use quorate_tests::ports::{Port, lease};
use quorate_tests::wait::TIMEOUT;
use quorate_tests::{WatchedProcess, binaries, slots, until};
use serde_json::Value;
use tempfile::TempDir;

pub const ALL: &str = "abcde";

pub struct Hosts {
    running: BTreeMap<char, (WatchedProcess, ChildStdin)>,
    /// The client port and the peer port.
    ports: BTreeMap<char, Vec<Port>>,
    pub home: TempDir,
    /// Further flags, in which `@` stands for the name.
    pub flags: String,
    client_flags: &'static str,
}

impl Hosts {
    pub fn new() -> Self {
        slots::reserve(ALL.len());
        let hosts = Self {
            running: BTreeMap::new(),
            ports: ALL.chars().map(|name| (name, lease(2))).collect(),
            home: tempfile::tempdir().expect("a directory"),
            flags: String::new(),
            client_flags: "",
        };
        assert_eq!(hosts.run("kvnode", "secret --out secret").0, 0);
        hosts
    }

    /// Each node uses the certificate `certs/STEM.crt`.
    pub fn with_tls(stem: &str) -> Self {
        let mut hosts = Self::new();
        let fixed = ["ca", "client root", "node --shared"].map(String::from);
        for what in fixed.into_iter().chain(ALL.chars().map(|name| format!("node {name}"))) {
            hosts.kvctl(&format!("cert {what}"), 0);
        }
        hosts.flags = format!(
            "--cert certs/{stem}.crt --key certs/{stem}.key --client-ca certs/ca.crt \
             --peer-ca certs/ca.crt"
        );
        hosts.client_flags =
            "--cacert certs/ca.crt --cert certs/client-root.crt --key certs/client-root.key";
        hosts
    }

    fn command(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(binaries::path(program));
        command.current_dir(self.home.path()).args(line.split_whitespace());
        command
    }

    pub fn run(&self, program: &str, line: &str) -> (i32, String) {
        let output = self.command(program, line).output().expect("the program starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code().expect("an exit code"), text)
    }

    fn addresses(&self, names: &str, port: usize) -> String {
        Vec::from_iter(names.chars().map(|name| self.ports[&name][port].address())).join(",")
    }

    pub fn peer_address(&self, name: char) -> String {
        self.ports[&name][1].address()
    }

    pub fn client_address(&self, name: char) -> String {
        self.ports[&name][0].address()
    }

    /// Starts those that are not running.
    pub fn start(&mut self, names: &str) {
        for name in names.chars() {
            let line = format!(
                "start --data-dir @ --listen {} --peer-listen {} --secret-file secret \
                 --discover {} --expect 3 --shards 2 --exit-with-parent --dev-firewall @.cut {}",
                self.client_address(name),
                self.peer_address(name),
                self.addresses("abc", 1),
                self.flags
            );
            let mut command = self.command("kvnode", &line.replace('@', &name.to_string()));
            command.env("QUORATE_NAME", name.to_string());
            self.running
                .entry(name)
                .or_insert_with(|| WatchedProcess::spawn_with_input(&mut command));
        }
    }

    pub fn kill(&mut self, names: &str) {
        self.running.retain(|name, _| !names.contains(*name));
    }

    pub fn wipe(&mut self, names: &str) {
        self.kill(names);
        let directories = names.chars().map(|name| self.home.path().join(name.to_string()));
        directories.filter(|it| it.exists()).for_each(|it| fs::remove_dir_all(it).expect("a wipe"));
    }

    /// Stops all hosts, and gives them other ports.
    pub fn renumber(&mut self) {
        self.kill(ALL);
        // The old ports stay leased, because the nodes still dial them.
        self.ports.values_mut().for_each(|ports| drop(ports.splice(..0, lease(2))));
    }

    /// Sets the hosts to which `from` cannot connect.
    pub fn cut(&self, from: char, to: &str) {
        let ports = Vec::from_iter(to.chars().map(|it| self.ports[&it][1].number().to_string()));
        fs::write(self.home.path().join(format!("{from}.cut")), ports.join(" ")).expect("a file");
    }

    pub fn process(&mut self, name: char) -> &mut WatchedProcess {
        &mut self.running.get_mut(&name).expect("it is running").0
    }

    /// Returns a field of the host's `IDENTITY`.
    pub fn identity(&self, name: char, field: &str) -> Option<String> {
        let text = fs::read_to_string(self.home.path().join(format!("{name}/IDENTITY"))).ok()?;
        text.lines().find_map(|line| Some(line.strip_prefix(field)?.strip_prefix('=')?.to_owned()))
    }

    pub fn passes(&self, name: char, probe: &str) -> bool {
        let address = self.client_address(name);
        self.run("kvnode", &format!("health --{probe} --endpoint {address}")).0 == 0
    }

    pub fn wait_caught_up(&self, names: &str) {
        for name in names.chars() {
            let what = format!("{name} has caught up");
            until(&what, TIMEOUT, || self.passes(name, "caught-up").then_some(()));
        }
    }

    /// Its endpoints are all hosts, whether they are members or not.
    pub fn kvctl(&self, line: &str, code: i32) -> String {
        let (endpoints, tls) = (self.addresses("edcba", 0), self.client_flags);
        let (exit, text) = self.run("kvctl", &format!("--endpoints {endpoints} {tls} {line}"));
        assert_eq!(exit, code, "{line}: {text}");
        text
    }

    /// Waits until `kvctl nodes` shows these names and ids, as in `a1 b2`.
    pub fn wait_members(&self, expected: &str) {
        until(expected, TIMEOUT, || {
            let text = self.kvctl("nodes -o json", 0);
            let nodes = text.lines().filter_map(|line| line.parse::<Value>().ok());
            let nodes =
                nodes.filter_map(|it| Some(format!("{}{}", it["name"].as_str()?, it["node_id"])));
            (Vec::from_iter(nodes).join(" ") == expected).then_some(())
        });
    }
}
