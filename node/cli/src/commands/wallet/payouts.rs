//! Reads payees from a CSV file, as spreadsheets save it. It refuses any amount that could be read in two ways.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, Read},
    path::Path,
};

use bitcoin::{Address, address::NetworkUnchecked};
use csv::{ReaderBuilder, StringRecord};
use holdfast_input::{file, value::pasted};
use holdfast_ops::exit::Exit;
use holdfast_orders::payee::Payee;
use holdfast_proto::node::v1;

use crate::{failure::Failure, values::Amount};

const MOST_BYTES: u64 = 4 << 20;
const MOST_PAYEES: usize = 2000;

/// Returns at least one payee.
pub fn read(path: &Path) -> Result<Vec<v1::Payout>, Failure> {
    let text = text(path).map_err(|error| error.to_string());
    text.and_then(|text| parse(&text)).map_err(|why| Failure::new(Exit::Data, format!("{}: {why}", path.display())))
}

/// Excel saves names in the system's code page. Addresses and amounts are ASCII in all of them.
fn text(path: &Path) -> io::Result<String> {
    let mut saved = Vec::new();
    if File::open(path)?.take(MOST_BYTES + 1).read_to_end(&mut saved)? as u64 > MOST_BYTES {
        return Err(io::Error::other(format!("is larger than {} MiB", MOST_BYTES >> 20)));
    }
    Ok(file::lossy(&saved)?.to_string())
}

fn parse(text: &str) -> Result<Vec<v1::Payout>, String> {
    let (columns, rows) = (*b"\t;,")
        .into_iter()
        .find_map(|separator| table(text, separator))
        .ok_or("must begin with a header that has one column `address`, and one `amount_sat` or `amount_btc`")?;
    if !(1..=MOST_PAYEES).contains(&rows.len()) {
        return Err(format!("must have from 1 to {MOST_PAYEES} payees, has {}", rows.len()));
    }
    let mut seen = HashMap::new();
    let payout = |row: &StringRecord| {
        let line = row.position().map_or(0, csv::Position::line);
        let payout = columns.payout(row).map_err(|why| format!("line {line}: {why}"))?;
        match seen.insert(payout.address.clone(), line) {
            Some(first) => Err(format!("line {line}: repeats the address of line {first}: add up their amounts")),
            None => Ok(payout),
        }
    };
    rows.iter().map(payout).collect()
}

/// The columns and the payees' rows, if the text makes sense with this separator.
fn table(text: &str, separator: u8) -> Option<(Columns, Vec<StringRecord>)> {
    let reader =
        ReaderBuilder::new().delimiter(separator).has_headers(false).flexible(true).from_reader(text.as_bytes());
    let mut rows: Vec<StringRecord> = reader.into_records().collect::<Result<_, _>>().ok()?;
    rows.retain(|row| row.iter().any(|cell| !pasted(cell).is_empty()));
    // Excel's hint at the separator.
    if rows.first()?.get(0)?.starts_with("sep=") {
        rows.remove(0);
    }
    if address(rows.first()?.get(0)?).is_some() {
        return Some((Columns { address: 0, amount: 1, unit: "", count: 2 }, rows));
    }
    // A title may stand above the header, but no payee.
    let above = rows.iter().take_while(|row| row.iter().all(|cell| address(cell).is_none()));
    let (at, columns) = above.enumerate().find_map(|(at, row)| Some((at, Columns::of(row)?)))?;
    Some((columns, rows.split_off(at + 1)))
}

struct Columns {
    address: usize,
    amount: usize,
    /// Empty if each amount has its own.
    unit: &'static str,
    count: usize,
}

impl Columns {
    fn of(header: &StringRecord) -> Option<Self> {
        let (mut addresses, mut amounts) = (Vec::new(), Vec::new());
        for (at, name) in header.iter().enumerate() {
            match name.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "").as_str() {
                "address" => addresses.push(at),
                "amount" => amounts.push((at, "")),
                "amountsat" | "amountsats" => amounts.push((at, "sat")),
                "amountbtc" => amounts.push((at, "btc")),
                _ => {}
            }
        }
        let (&[address], &[(amount, unit)]) = (&addresses[..], &amounts[..]) else { return None };
        Some(Self { address, amount, unit, count: header.len() })
    }

    fn payout(&self, row: &StringRecord) -> Result<v1::Payout, String> {
        // A comma in an amount without quotes would cut it short.
        if row.len() != self.count {
            return Err(format!("must have {} columns, has {}", self.count, row.len()));
        }
        let (payee, amount) = (&row[self.address], pasted(&row[self.amount]));
        if pasted(payee).is_empty() {
            return Err("has no address: delete the row if it is a total or a note".into());
        }
        let address = address(payee).ok_or_else(|| match payee.parse::<Payee>().and_then(|it| it.onchain()) {
            Ok(_) => format!("{payee:?} is not a plain Bitcoin address"),
            Err(why) => format!("{payee:?} {why}"),
        })?;
        let amount_sat = self.sat(amount).map_err(|why| format!("the amount {amount:?} {why}"))?;
        Ok(v1::Payout { address, amount_sat, order: vec![] })
    }

    fn sat(&self, cell: &str) -> Result<i64, String> {
        if cell.contains(['e', 'E']) && cell.contains(['+', '-']) {
            return Err("may have been rounded: format the column as a number with all its digits".into());
        }
        let unit = if cell.ends_with(|c: char| c.is_ascii_digit()) { self.unit } else { "" };
        let number = match cell.split_once(',') {
            Some((whole, fraction)) if unit == "btc" && (whole == "0" || fraction.len() != 3) => {
                format!("{whole}.{fraction}")
            }
            _ => cell.to_owned(),
        };
        let sat = format!("{number}{unit}").parse::<Amount>()?.whole_sat().filter(|sat| *sat > 0);
        sat.ok_or_else(|| "must be a positive number of whole satoshi".into())
    }
}

fn address(cell: &str) -> Option<String> {
    Some(pasted(cell).parse::<Address<NetworkUnchecked>>().ok()?.assume_checked().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";

    #[test]
    fn the_files_of_spreadsheets_are_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in [
            "address,amount_sat\n@,250000",
            "@,0.0025 BTC\n",
            "Payouts, May\n\nExported;today\naddress;amount_sat\n@;250000",
            "Name;Amount (BTC);Address\r\n\"M\u{fc}ller; J.\";0,0025; @ \r\n;;\r\n",
            "sep=;\r\"address\";\"amount\"\r\"@\";\"250000sat\"\r",
            "address\tamount_btc\tnote\n\n@\t0.00250000\t\"two\nlines\"\n",
        ] {
            let text = text.replace('@', ADDRESS);
            let marked = format!("\u{feff}{text}");
            let wide: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let latin: Vec<u8> = text.chars().map(|c| c as u8).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), &wide, &latin] {
                std::fs::write(file.path(), bytes).unwrap();
                let payout = v1::Payout { address: ADDRESS.into(), amount_sat: 250_000, order: vec![] };
                assert_eq!(read(file.path()), Ok(vec![payout]), "{text}");
            }
        }
    }

    #[test]
    fn a_doubtful_row_is_refused_with_its_line() {
        for (text, why) in [
            ("", "must begin with a header"),
            ("address,amount_sat,amount_btc\n@,1,1", "must begin with a header"),
            ("address,amount_sat\n", "has 0"),
            ("May\n@,500\naddress,amount_sat\n@,600", "must begin with a header"),
            ("@,2500", "needs a unit"),
            ("address,amount_sat\n@,2,500", "line 2: must have 2 columns"),
            ("address;amount_sat\n@;2.000", "ambiguous"),
            ("address;amount_btc\n@;1,000", "line 2: the amount"),
            ("address,amount_sat\n@,1.23E+07", "rounded"),
            ("address,amount_sat\n@,-500", "line 2: the amount"),
            ("address,amount_sat\n@,500\nTotal,500", "line 3: \"Total\" is not"),
            ("address,amount_sat\n@,500\n,500", "line 3: has no address"),
            ("address,amount_sat\nsp1qqxyz,500", "is a silent payment address"),
            ("@,500sat\n@,600sat", "line 2: repeats the address of line 1"),
        ] {
            let said = parse(&text.replace('@', ADDRESS)).unwrap_err();
            assert!(said.contains(why), "{text}: {said}");
        }
    }
}
