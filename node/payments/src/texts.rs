//! Checks the texts that we write for other nodes.
//!
//! BOLT 1 forbids control, format and private characters, and line separators. Few nodes enforce that, and shops put line
//! breaks into their invoices. So only an offer, which may be printed and stay in use for years, gets the whole check.

use holdfast_proto::error::Error;
use unicode_properties::{GeneralCategory, UnicodeGeneralCategory};

/// For an invoice, a refund or a payer's note. Core Lightning reads none that has a NUL.
pub fn must_lack_nul(field: &str, text: &str) -> Result<(), Error> {
    must_lack(field, text, |character| character == '\0')
}

/// For an offer or an alias. A character that is newer than our tables of Unicode passes.
pub fn must_be_plain(field: &str, text: &str) -> Result<(), Error> {
    use GeneralCategory::{Control, Format, LineSeparator, ParagraphSeparator, PrivateUse};
    must_lack(field, text, |character| {
        matches!(character.general_category(), Control | Format | PrivateUse | LineSeparator | ParagraphSeparator)
    })
}

fn must_lack(field: &str, text: &str, is_forbidden: impl Fn(char) -> bool) -> Result<(), Error> {
    let Some((place, character)) = (1_usize..).zip(text.chars()).find(|(_, character)| is_forbidden(*character)) else {
        return Ok(());
    };
    let code = u32::from(character);
    Err(Error::misuse(field, format!("character {place} is U+{code:04X}, which other nodes may refuse: remove it")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_offer_must_lack_more_than_nul() {
        assert_eq!(must_be_plain("description", "Te\u{301} \u{a0}\u{65e5}\u{672c} \u{2615}\u{fe0f}"), Ok(()));
        for (text, named) in [
            ("a\nb", "character 2 is U+000A"),
            ("\u{1f469}\u{200d}\u{1f4bb}", "character 2 is U+200D"),
            ("\u{e000}", "U+E000"),
            ("\u{2028}", "U+2028"),
            ("\u{2029}", "U+2029"),
        ] {
            let refusal = must_be_plain("description", text).unwrap_err().to_string();
            assert!(refusal.contains(named), "{refusal}");
            assert_eq!(must_lack_nul("description", text), Ok(()));
        }
        assert!(must_lack_nul("description", "a\0").is_err() && must_be_plain("description", "a\0").is_err());
    }
}
