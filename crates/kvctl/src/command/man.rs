//! `man`: writes a man page for every command.

use std::path::Path;
use std::{fs, io};

use clap::Command;
use clap_mangen::Man;

/// Writes the pages of `root` and of all commands below it.
pub fn write(mut root: Command, directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    root.build();
    write_pages(root, directory, "\\fBkvnode\\fR(1)")
}

fn write_pages(command: Command, directory: &Path, see_also: &str) -> io::Result<()> {
    for child in command.get_subcommands() {
        let own = child.clone().mut_args(|option| match option.get_help_heading() {
            Some("Global options") => option.hide(true),
            _ => option,
        });
        write_pages(own, directory, "\\fBkvctl\\fR(1), for the global options and exit codes")?;
    }
    let page = Man::new(command).source(concat!("kvctl ", env!("CARGO_PKG_VERSION")));
    let mut text = Vec::new();
    page.render(&mut text)?;
    // The notes have tables and examples, which must not be refilled.
    let text = String::from_utf8_lossy(&text).replace("\n.SH EXTRA\n", "\n.SH NOTES\n.nf\n");
    fs::write(directory.join(page.get_filename()), format!("{text}.SH \"SEE ALSO\"\n{see_also}\n"))
}
