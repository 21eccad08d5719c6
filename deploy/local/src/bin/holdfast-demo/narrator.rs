//! The demo's output: steps with the time, details, and a line that shows progress.

use std::{
    io::{IsTerminal, Write, stdout},
    sync::OnceLock,
    time::Instant,
};

/// A step of the story.
pub fn say(step: &str) {
    println!("[{:6.1} s] {step}", clock());
}

/// A detail of the last step.
pub fn detail(text: &str) {
    println!("           {text}");
}

/// A line that the next progress replaces. Prints nothing without a terminal.
pub fn progress(text: &str) {
    if stdout().is_terminal() {
        print!("\r           {text}\x1b[K");
        // If the terminal is gone, nobody reads this.
        let _ = stdout().flush();
    }
}

/// Clears the progress line.
pub fn progress_done() {
    if stdout().is_terminal() {
        print!("\r\x1b[K");
    }
}

/// An amount in satoshi, with spaces between thousands.
pub fn sat(msat: u64) -> String {
    let digits = (msat / 1000).to_string();
    let mut spaced = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            spaced.push(' ');
        }
        spaced.push(digit);
    }
    match msat % 1000 {
        0 => format!("{spaced} sat"),
        rest => format!("{spaced}.{rest:03} sat"),
    }
}

fn clock() -> f64 {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_readable() {
        assert_eq!(sat(0), "0 sat");
        assert_eq!(sat(999_000), "999 sat");
        assert_eq!(sat(1_234_567_008), "1 234 567.008 sat");
    }
}
