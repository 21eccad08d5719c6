//! Makes the amounts in a message easy to read.

/// Groups the digits of each amount in `text`: `2500000sat` becomes `2_500_000sat`, which commands accept too.
pub fn grouped(text: &str) -> String {
    let is_separator = |c: char| c.is_whitespace() || c == '(';
    text.split_inclusive(is_separator).map(grouped_word).collect()
}

fn grouped_word(word: &str) -> String {
    let rest = word.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = word.len() - rest.len();
    let mut word = word.to_owned();
    // An amount beyond all bitcoin can be typed in again only with plain digits.
    if digits <= 15 && matches!(rest.trim_end_matches(|c: char| !c.is_alphanumeric()), "sat" | "msat") {
        for at in (1..digits).rev().skip(2).step_by(3) {
            word.insert(at, '_');
        }
    }
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_amounts_are_grouped() {
        assert_eq!(grouped("84998999264sat, (1000msat) 100000sat"), "84_998_999_264sat, (1_000msat) 100_000sat");
        let same = "999sat sat in block 840000: bc1q2345sat 12345satx 0.12345sat 18446744073709551615sat \u{20bf}";
        assert_eq!(grouped(same), same);
    }
}
