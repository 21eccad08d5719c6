//! A file and its variables as one TOML table, in which each key remembers its source.
//!
//! A number or boolean may be in quotes, as templates write them. An error names the key, and its line or variable. It
//! never quotes the line, and hides secrets in the values that it shows.

use std::{borrow::Cow, cmp::Reverse, ops::Range, path::PathBuf};

use serde::de::DeserializeOwned;
use toml::{
    Spanned,
    de::{DeTable, DeValue, Deserializer, Error},
};

use super::Variable;
use crate::secret;

/// A longer message repeats a huge value.
const LONGEST_MESSAGE: usize = 2000;

type Value<'a> = Spanned<DeValue<'a>>;

/// Spans beyond the end of the text stand for the variables, one position for each.
pub struct Document<'a> {
    text: &'a str,
    variables: &'a [Variable],
    root: DeTable<'a>,
}

impl<'a> Document<'a> {
    pub fn new(text: &'a str, variables: &'a [Variable]) -> Result<Self, String> {
        let mut document = Self { text, variables, root: DeTable::new() };
        document.root = DeTable::parse(text).map_err(|error| document.explain(error))?.into_inner();
        for (position, variable) in (text.len() + 1..).zip(variables) {
            document.set(variable, position..position + 1).map_err(|why| format!("{}: {why}", variable.name))?;
        }
        Ok(document)
    }

    /// Whether the file or a variable sets this key of this table.
    pub fn has(&self, table: &str, key: &str) -> bool {
        self.root.get(table).is_some_and(|table| table.get_ref().get(key).is_some())
    }

    /// Removes a key. If it was set, returns its value, which is `None` unless it is a boolean.
    pub(super) fn remove_switch(&mut self, table: &str, key: &str) -> Option<Option<bool>> {
        let mut value = as_table(self.root.get_mut(table)?)?.remove(key)?;
        unquote(&mut value);
        Some(value.get_ref().as_bool())
    }

    /// The value of each table's `url_file`.
    pub(super) fn url_files(&mut self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        self.visit(&mut |key, value| {
            if key.ends_with(".url_file") {
                files.extend(value.get_ref().as_str().map(PathBuf::from));
            }
        });
        files
    }

    pub fn read<T: DeserializeOwned>(&mut self) -> Result<T, String> {
        // A port may be one number or a list. For such a choice, serde does not say which value has the wrong type.
        self.visit(&mut |key, value| {
            if key.ends_with(".port") {
                unquote(value);
            }
        });
        let config = loop {
            match T::deserialize(Deserializer::from(Spanned::new(0..0, self.root.clone()))) {
                Ok(config) => break config,
                Err(error) if self.convert(&error) => {}
                Err(error) => return Err(self.explain(error)),
            }
        };
        // Such a value would be shown later, as the name of a host or file that cannot be found.
        let mut misplaced = None;
        self.visit(&mut |key, value| {
            if let Some(why) = value.get_ref().as_str().and_then(secret::misplaced) {
                misplaced.get_or_insert((value.span(), format!("`{key}` {why}")));
            }
        });
        misplaced.map_or(Ok(config), |(span, why)| Err(self.at(Some(span), &why)))
    }

    fn set(&mut self, variable: &'a Variable, span: Range<usize>) -> Result<(), String> {
        let (key, tables) = variable.key.split_last().ok_or("it names no key")?;
        let mut table = &mut self.root;
        for name in tables {
            let entry = table.entry(Spanned::new(span.clone(), name.into()));
            table = match entry.or_insert(Spanned::new(0..0, DeValue::Table(DeTable::new()))).get_mut() {
                DeValue::Table(inner) => Some(inner),
                DeValue::Array(tables) => match tables.as_mut() {
                    [only] => as_table(only),
                    _ => None,
                },
                _ => None,
            }
            .ok_or_else(|| format!("`{name}` is not a single table: set all of it in one variable, as TOML"))?;
        }
        // An IPv6 address with a port begins like a list.
        let nested = DeValue::parse(&variable.value).ok().map(Spanned::into_inner);
        let nested = nested.filter(|value| value.is_array() || value.is_table());
        let value = nested.unwrap_or(DeValue::String(variable.value.as_str().into()));
        table.remove(key.as_str());
        table.insert(Spanned::new(span.clone(), key.into()), placed(value, &span));
        Ok(())
    }

    /// Gives the string that an error is about the type that its key needs. Returns whether that was possible.
    fn convert(&mut self, error: &Error) -> bool {
        let Some(span) = error.span().filter(|_| error.message().starts_with("invalid type: string")) else {
            return false;
        };
        let is_list = self.variable(&span).is_some() && error.message().ends_with("expected a sequence");
        let mut is_converted = false;
        self.visit(&mut |key, value| {
            if is_converted || value.span() != span {
                return;
            }
            // The values in one variable share a span.
            let is_meant = |text: &str| error.message().starts_with(&format!("invalid type: string {text:?}"));
            if value.get_ref().as_str().is_some_and(is_meant) {
                is_converted = if is_list && !key.ends_with("[]") { split(value) } else { unquote(value) };
            }
        });
        is_converted
    }

    fn explain(&mut self, mut error: Error) -> String {
        // Without its input, the error names the key instead of quoting the line.
        error.set_input(None);
        let mut why = error.to_string();
        if why.len() > LONGEST_MESSAGE {
            return self.at(error.span(), "a key or value is wrong, and too long to show");
        }
        let mut values = Vec::new();
        self.visit(&mut |_, value| values.extend(value.get_ref().as_str().map(str::to_owned)));
        // The longest first, because one value may be part of another.
        values.sort_by_key(|value| Reverse(value.len()));
        for value in values {
            let hidden = secret::hidden(&value);
            if hidden != value {
                why = why.replace(&format!("{value:?}"), &format!("{hidden:?}")).replace(&value, &hidden);
            }
        }
        self.at(error.span(), &why.trim_end().replace("\nin `", " in `"))
    }

    fn at(&self, span: Option<Range<usize>>, why: &str) -> String {
        let why = why.replace("[]`", "`");
        // What is missing from the whole file has an empty span at its start.
        let Some(span) = span.filter(|span| span.end > 0) else { return why };
        match self.variable(&span) {
            Some(variable) => format!("{}: {why}", variable.name),
            None => {
                let line = self.text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1;
                format!("line {line}: {why}")
            }
        }
    }

    fn variable(&self, span: &Range<usize>) -> Option<&Variable> {
        self.variables.get(span.start.checked_sub(self.text.len() + 1)?)
    }

    /// Visits each string with its key, such as `postgres.host`, or `signer.endpoints[]` inside a list.
    fn visit(&mut self, visitor: &mut dyn FnMut(&str, &mut Value<'a>)) {
        self.root.iter_mut().for_each(|(key, value)| visit(key.get_ref(), value, visitor));
    }
}

/// The parser limits the depth.
fn visit<'a>(key: &str, value: &mut Value<'a>, visitor: &mut dyn FnMut(&str, &mut Value<'a>)) {
    // Each value has a copy of its key.
    let key = &key[..key.floor_char_boundary(100)];
    match value.get_mut() {
        DeValue::String(_) => visitor(key, value),
        DeValue::Array(items) => {
            let key = if key.ends_with(".port") { key.to_owned() } else { format!("{key}[]") };
            items.iter_mut().for_each(|item| visit(&key, item, visitor));
        }
        DeValue::Table(table) => {
            let key = key.trim_end_matches("[]");
            table.iter_mut().for_each(|(inner, value)| visit(&format!("{key}.{}", inner.get_ref()), value, visitor));
        }
        _ => {}
    }
}

fn as_table<'a, 'b>(value: &'b mut Value<'a>) -> Option<&'b mut DeTable<'a>> {
    if let DeValue::Table(table) = value.get_mut() { Some(table) } else { None }
}

/// Gives a value and everything in it the same span.
fn placed<'a>(value: DeValue<'a>, span: &Range<usize>) -> Value<'a> {
    let inner = |value: Value<'a>| placed(value.into_inner(), span);
    let value = match value {
        DeValue::Array(items) => DeValue::Array(items.into_iter().map(inner).collect()),
        DeValue::Table(table) => DeValue::Table(
            table
                .into_iter()
                .map(|(key, value)| (Spanned::new(span.clone(), key.into_inner()), inner(value)))
                .collect(),
        ),
        other => other,
    };
    Spanned::new(span.clone(), value)
}

/// Replaces a string that holds a number or a boolean by that.
fn unquote(value: &mut Value<'_>) -> bool {
    let &DeValue::String(Cow::Borrowed(text)) = value.get_ref() else { return false };
    let text = text.trim();
    let is_number = text.starts_with(|c: char| c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_digit() || matches!(c, '_' | '.'));
    let literal = DeValue::parse(text).ok().filter(|_| is_number || matches!(text, "true" | "false"));
    literal.map(|literal| *value.get_mut() = literal.into_inner()).is_some()
}

/// Replaces a string by the list of its parts between commas.
fn split(value: &mut Value<'_>) -> bool {
    let (&DeValue::String(Cow::Borrowed(text)), span) = (value.get_ref(), value.span()) else { return false };
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    *value.get_mut() = DeValue::Array(parts.map(|part| placed(DeValue::String(part.into()), &span)).collect());
    true
}
