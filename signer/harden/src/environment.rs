//! Removes the endpoint variables that the `aws` command ignores, because the SDK would use them.
//!
//! The SDK panics at an empty one, such as Compose's `${AWS_ENDPOINT_URL:-}` leaves. Its clients read the environment
//! themselves, also those inside the credentials chain, and safe code can change an environment only with `exec`.

use std::{env, ffi::OsString, io, os::unix::process::CommandExt, process::Command};

/// Starts this program again in the same process if there are any such variables.
pub(super) fn remove_ignored_endpoints() -> io::Result<()> {
    let variables: Vec<_> = env::vars_os().collect();
    let kept = without_ignored(&variables);
    if kept.len() == variables.len() {
        return Ok(());
    }
    let error = Command::new(env::current_exe()?).args(env::args_os().skip(1)).env_clear().envs(kept).exec();
    Err(io::Error::other(format!("cannot ignore a variable AWS_ENDPOINT_URL* ({error}): unset it")))
}

fn without_ignored(variables: &[(OsString, OsString)]) -> Vec<(OsString, OsString)> {
    let ignores_all = variables
        .iter()
        .any(|(name, value)| name == "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS" && value.eq_ignore_ascii_case("true"));
    let is_ignored = |name: &OsString, value: &OsString| {
        name.to_string_lossy().starts_with("AWS_ENDPOINT_URL") && (ignores_all || value.is_empty())
    };
    variables.iter().filter(|(name, value)| !is_ignored(name, value)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_and_disabled_endpoints_are_removed() {
        for (ignore, kept) in [("false", 3), ("True", 2)] {
            let variables = [
                ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", ignore),
                ("NO_PROXY", ""),
                ("AWS_ENDPOINT_URL_KMS", "http://127.0.0.1:5000"),
                ("AWS_ENDPOINT_URL", ""),
            ]
            .map(|(name, value)| (name.into(), value.into()));
            assert_eq!(without_ignored(&variables), variables[..kept]);
        }
    }
}
