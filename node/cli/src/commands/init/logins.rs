//! Finds secrets and cookies with which a program could never log in.

use std::{convert::Infallible, path::Path};

use super::{description::Description, disk::read, keys::one_or_many, settings::visit_files};

impl Description {
    /// Describes each mistake with its remedy, and never quotes a file's content.
    pub fn login_mistakes(&self) -> Vec<String> {
        let mut all = Vec::new();
        for (_, settings) in self.tables() {
            let Ok(()) = visit_files(&mut settings.clone(), &mut |key, path| {
                if !self.machine_files.contains(path)
                    && let Ok(content) = read(&self.directory.join(&*path))
                {
                    let content = content.trim_matches('\n');
                    // Postgres may know its client by a certificate or a socket instead.
                    if content.is_empty() && !key.ends_with("postgres-password_file") {
                        all.push(format!("{path} is empty: fill it, or remove the key that names it"));
                    } else if key.ends_with("login_file") && !content.contains(':') {
                        all.push(format!("{path} names no user: write USER:PASSWORD into it"));
                    }
                }
                Ok::<_, Infallible>(())
            });
            let bitcoinds = settings.get("bitcoind").into_iter().flat_map(one_or_many);
            for cookie in bitcoinds.filter_map(|bitcoind| bitcoind.get("cookie_file")?.as_str()) {
                if Path::new(cookie).iter().any(|part| part == "~") {
                    all.push(format!("only a shell expands the `~` in {cookie}: write the cookie's whole path"));
                }
            }
        }
        all
    }
}
