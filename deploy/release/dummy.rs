//! Answers the commands that the release's scripts give to each program, so that they can be tried before the long build.
//! Like the real programs, it loads the C library and GCC's unwinder.

use std::{env, fs, io, path::Path};

fn main() -> io::Result<()> {
    let arguments: Vec<String> = env::args().collect();
    match &arguments[1..] {
        [command, _, folder] if command == "man" => fs::write(Path::new(folder).join("dummy.1"), "")?,
        _ => println!("dummy 0.0.0"),
    }
    Ok(())
}
