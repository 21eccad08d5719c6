//! Short channel ids as BOLT 7 writes them: block, transaction, output.

pub fn format(scid: u64) -> String {
    format!("{}x{}x{}", scid >> 40, (scid >> 16) & 0xff_ffff, scid & 0xffff)
}

pub fn parse(text: &str) -> Option<u64> {
    let parts: Vec<u64> = text.split('x').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    match parts[..] {
        [block, tx, out] if block < 1 << 24 && tx < 1 << 24 && out < 1 << 16 => Some(block << 40 | tx << 16 | out),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_reads_as_bolt_7_writes_it_and_is_parsed_again() {
        let scid = 539268 << 40 | 845 << 16 | 1;
        assert_eq!(format(scid), "539268x845x1");
        assert_eq!(parse("539268x845x1"), Some(scid));
        for bad in ["", "1x1", "99999999x1x1", "1x1x70000", "-1x1x1"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
