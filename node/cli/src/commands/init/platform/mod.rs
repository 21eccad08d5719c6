//! Platforms that start programs themselves: the AWS `stack` and the Helm `chart`.
//!
//! Such a program gets no folder with `install.sh`. The platform gets its certificate and its settings, and adds the
//! addresses. The program's name in the description is then only the name in its certificate.

mod chart;
mod stack;
#[cfg(test)]
mod tests;

use holdfast_proto::identity::Role;
use toml::Table;
use zeroize::Zeroizing;

pub use self::{chart::Chart, stack::Stack};
use super::{
    authority::Authority,
    description::{Description, Machines},
    disk::read,
    settings::visit_files,
};
use crate::failure::Failure;

/// The contents of files, by their paths in the folder of `--out`.
type Files = Vec<(String, Zeroizing<String>)>;

pub trait Platform {
    /// The name of the platform's table in the description, and of its folder.
    fn name(&self) -> &'static str;

    /// The top-level keys of a program that the platform sets, or `None` if it does not run that program.
    fn sets(&self, program: &str) -> Option<&'static [&'static str]>;

    /// The host name of a program that the platform runs. `index` is its place in the description's list.
    fn host(&self, program: &str, index: usize) -> String;

    /// Refuses a description that this platform cannot run.
    fn check(&self, description: &Description) -> Result<(), String>;

    fn files(&self, description: &Description, authority: &Authority<'_>) -> Result<Files, Failure>;

    /// What the operator does with the platform's folder, which is at `folder`.
    fn advice(&self, description: &Description, folder: &str) -> String;
}

impl Description {
    pub fn platform(&self) -> Option<&dyn Platform> {
        match (&self.aws, &self.kubernetes) {
            (Some(stack), _) => Some(stack),
            (_, Some(chart)) => Some(chart),
            _ => None,
        }
    }

    /// Whether a platform runs this program.
    pub fn is_hosted(&self, program: &str) -> bool {
        self.platform().is_some_and(|platform| platform.sets(program).is_some())
    }

    /// The machines on which `install.sh` installs this program.
    pub fn installed_on(&self, program: &str) -> &[String] {
        if self.is_hosted(program) { &[] } else { self.names_of(program) }
    }

    /// The host name under which the others reach the program that the description calls `name`.
    pub fn host(&self, program: &str, name: &str) -> String {
        match (self.platform(), self.names_of(program).iter().position(|other| other == name)) {
            (Some(platform), Some(index)) if self.is_hosted(program) => platform.host(program, index),
            _ => name.to_owned(),
        }
    }

    pub fn check_platform(&self) -> Result<(), String> {
        let Some(platform) = self.platform() else { return Ok(()) };
        let name = platform.name();
        let checked = first_problem(&[
            (self.aws.is_some() && self.kubernetes.is_some(), "a node has one platform: remove [aws] or [kubernetes]"),
            (self.database.is_some(), "the platform connects the replicas to their database: remove [database]"),
            (!self.replicas.is_group(), "the replicas share a certificate: write `replicas = \"replicas\"`"),
            (!self.fronts.is_group(), "the fronts share a certificate: write `fronts = \"fronts\"`"),
        ]);
        checked.and_then(|()| platform.check(self)).map_err(|why| format!("with [{name}], {why}"))?;
        // Of the programs on a platform, only the chart's gateways have a place for more files.
        for (program, keys) in self.tables().into_iter().filter(|it| it.0 != "gateway" && self.is_hosted(it.0)) {
            visit_files(&mut keys.clone(), &mut |_, path| match self.machine_files.contains(path) {
                true => Ok(()),
                false => Err(format!(
                    "with [{name}], init cannot copy {path} to the {program}: put it into the image, and list its path \
                     in machine_files"
                )),
            })?;
        }
        Ok(())
    }

    pub fn names_of(&self, program: &str) -> &[String] {
        self.programs().into_iter().find(|one| one.0 == program).map(|one| one.1).unwrap_or_default()
    }

    /// Returns the settings that a machine would get, without the addresses and paths that the platform sets.
    fn hosted_settings(&self, platform: &dyn Platform, program: &str) -> Table {
        let name = self.names_of(program).first().map_or("", String::as_str);
        let mut settings = match program {
            "signer" => self.signer_settings(name, None, None),
            "node" => self.node_settings(name, None),
            "front" => self.front_settings(name),
            _ => self.gateway_settings(name),
        };
        let mut own = self.own(name, program);
        for &key in platform.sets(program).unwrap_or_default() {
            settings.remove(key);
            settings.extend(own.remove(key).map(|value| (key.to_owned(), value)));
        }
        settings
    }
}

/// Returns the contents of a certificate and of its key.
fn credentials(authority: &Authority<'_>, role: Role, name: &str) -> Result<[Zeroizing<String>; 2], Failure> {
    let [certificate, key] = authority.certificate(role, name)?;
    Ok([read(&certificate)?, read(&key)?])
}

fn group_name(group: &Machines) -> &str {
    group.names().first().map_or("", String::as_str)
}

/// Whether a name can be one part of a host name.
fn is_label(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..64).contains(&name.len()) && name.chars().all(is_allowed) && name.trim_matches('-') == name
}

fn first_problem(problems: &[(bool, &str)]) -> Result<(), String> {
    problems.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err((*why).to_owned()))
}
