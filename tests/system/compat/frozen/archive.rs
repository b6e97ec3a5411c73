//! Archives of data directories, and clusters started from them.

use std::fs::{self, File};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::read::GzDecoder;
use flate2::{Compression, write::GzEncoder};
use quorate_tests::Cluster;
use tempfile::TempDir;

/// The file with the time at which the archive was made, in Unix milliseconds.
const TIME: &str = "time-ms";
/// The file with the cluster secret.
const SECRET: &str = "secret";

/// Archives the data directories of a stopped cluster, and `files` from the cluster's directory.
pub fn pack(cluster: &Cluster, files: &[&str], version: &Path, kind: &str) {
    let data = cluster.directory();
    fs::write(data.join(TIME), now_ms().to_string()).expect("the time is written");
    let file = File::create(version.join(format!("{kind}.tar.gz"))).expect("a new archive");
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::best()));
    for name in [TIME, SECRET].iter().chain(files) {
        archive.append_path_with_name(data.join(name), name).expect("the file is archived");
    }
    for id in cluster.ids() {
        let name = format!("n{id}");
        archive.append_dir_all(&name, data.join(&name)).expect("the directory is archived");
    }
    archive.into_inner().and_then(GzEncoder::finish).expect("the archive is written");
}

/// Extracts an archive into a temporary directory.
pub fn unpack(version: &Path, kind: &str) -> TempDir {
    let data = tempfile::tempdir().expect("a directory");
    let file = File::open(version.join(format!("{kind}.tar.gz"))).expect("the archive exists");
    tar::Archive::new(GzDecoder::new(file)).unpack(data.path()).expect("a valid archive");
    data
}

/// Starts a prepared cluster on extracted data. The nodes' clocks are set back to the time of the
/// archive, so that its sessions and tokens have not expired.
pub async fn start(cluster: &mut Cluster, data: &Path) {
    fs::copy(data.join(SECRET), cluster.secret_file()).expect("the archive has the secret");
    let then: i64 = read(data, TIME).parse().expect("a time");
    let offset = (then - now_ms()).to_string();
    for id in cluster.ids() {
        cluster.set_data_dir(id, data.join(format!("n{id}")));
        cluster.start_node_with(id, &["--clock-offset-ms", &offset]);
    }
    cluster.wait_ready().await;
}

/// Reads a text file of an extracted archive.
pub fn read(data: &Path, name: &str) -> String {
    fs::read_to_string(data.join(name)).expect("the archive has the file")
}

fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970");
    since.as_millis() as i64
}
