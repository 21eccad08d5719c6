use holdfast_ops::exit::Exit;
use serde_json::Value;

/// The result of a command, as JSON for programs and as text for people.
#[derive(Debug)]
pub struct Output {
    pub json: Value,
    pub text: String,
    pub exit: Exit,
}

impl Output {
    pub fn ok(json: Value, text: impl Into<String>) -> Self {
        Self { json, text: text.into(), exit: Exit::Ok }
    }

    /// The result of a command that has printed everything already.
    pub fn printed() -> Self {
        Self { json: Value::Null, text: String::new(), exit: Exit::Ok }
    }
}
