//! Build script: lists the files in `web/`, so that none can be left out of the binary.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=web");
    let (mut folders, mut rows) = (vec![PathBuf::from("web")], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
            } else if let Some(kind) = media_type(&path) {
                let (name, text) = (path.strip_prefix("web")?, fs::read_to_string(&path)?);
                rows.push(format!("({name:?}, {kind:?}, {text:?}),"));
            }
        }
    }
    rows.sort();
    Ok(fs::write(
        Path::new(&env::var("OUT_DIR")?).join("files.rs"),
        format!("&[{}]", rows.concat()),
    )?)
}

fn media_type(path: &Path) -> Option<&'static str> {
    match path.extension()?.to_str()? {
        "html" => Some("text/html; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        _ => None,
    }
}
