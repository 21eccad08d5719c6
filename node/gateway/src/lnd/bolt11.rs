//! Reads BOLT 11 invoices that the node has made or accepted, in order to show them.
//!
//! Nothing here verifies a signature. That would be most of the work for each row of a list, and would prove nothing,
//! because a replica could sign with a key of its own. [`receiving`](crate::receiving) checks that an invoice is ours.

use std::ops::Deref;

use bitcoin::bech32::{Fe32, Fe32IterExt};
use holdfast_proto::node::signed;
use lightning_invoice::{
    DEFAULT_EXPIRY_TIME, DEFAULT_MIN_FINAL_CLTV_EXPIRY_DELTA, PrivateRoute, RouteHintHop, SignedRawBolt11Invoice,
};

use super::{convert, proto::lnrpc};

// These lengths are in characters.
const TIMESTAMP: usize = 7;
const SECRET: usize = 52;
const SIGNATURE_AND_CHECKSUM: usize = 104 + 6;

/// Returns the payment secret. This skips the other fields, because LDK's parser would decode, hash and checksum them all.
pub fn payment_addr(invoice: &str) -> Option<Vec<u8>> {
    let (prefix, data) = invoice.rsplit_once('1')?;
    if !prefix.get(..2)?.eq_ignore_ascii_case("ln") {
        return None;
    }
    let digit = |character: &u8| Fe32::from_char(char::from(*character)).ok();
    let mut fields = data.as_bytes().get(TIMESTAMP..data.len().checked_sub(SIGNATURE_AND_CHECKSUM)?)?;
    while let [tag, high, low, rest @ ..] = fields {
        let length = 32 * usize::from(digit(high)?.to_u8()) + usize::from(digit(low)?.to_u8());
        let (value, rest) = rest.split_at_checked(length)?;
        if digit(tag)? == Fe32::S && length == SECRET {
            let digits = value.iter().map(digit).collect::<Option<Vec<Fe32>>>()?;
            return Some(digits.into_iter().fes_to_bytes().collect());
        }
        fields = rest;
    }
    None
}

/// Returns all that `DecodePayReq` shows, except for the payee and the on-chain address.
pub fn terms(invoice: &SignedRawBolt11Invoice) -> lnrpc::PayReq {
    let invoice = invoice.raw_invoice();
    let hop = |hop: &RouteHintHop| lnrpc::HopHint {
        node_id: hop.src_node_id.to_string(),
        chan_id: hop.short_channel_id,
        fee_base_msat: hop.fees.base_msat,
        fee_proportional_millionths: hop.fees.proportional_millionths,
        cltv_expiry_delta: hop.cltv_expiry_delta.into(),
    };
    let hint = |route: &PrivateRoute| lnrpc::RouteHint { hop_hints: route.deref().0.iter().map(hop).collect() };
    let flags = invoice.features().map_or(&[][..], |features| features.le_flags());
    let bits = flags.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
    let num_msat = signed(invoice.amount_pico_btc().unwrap_or(0) / 10);
    let final_delta =
        invoice.min_final_cltv_expiry_delta().map_or(DEFAULT_MIN_FINAL_CLTV_EXPIRY_DELTA, |delta| delta.0);
    lnrpc::PayReq {
        payment_hash: invoice.payment_hash().map(|hash| hash.0.to_string()).unwrap_or_default(),
        num_satoshis: num_msat / 1000,
        num_msat,
        timestamp: signed(invoice.data.timestamp.as_unix_timestamp()),
        expiry: signed(invoice.expiry_time().map_or(DEFAULT_EXPIRY_TIME, |expiry| expiry.as_seconds())),
        description: invoice.description().map(|text| text.as_inner().0.clone()).unwrap_or_default(),
        description_hash: invoice.description_hash().map(|hash| hash.0.to_string()).unwrap_or_default(),
        cltv_expiry: signed(final_delta),
        route_hints: invoice.private_routes().into_iter().map(hint).collect(),
        payment_addr: invoice.payment_secret().map(|secret| secret.0.to_vec()).unwrap_or_default(),
        features: convert::features((0..).zip(bits).filter_map(|(bit, is_set)| is_set.then_some(bit))),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use lightning_invoice::Bolt11Invoice;

    use super::*;

    /// This example from BOLT 11 begins with its secret, and does not name its payee.
    const PLAIN: &str = "lnbc2500u1pvjluezsp5zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zygspp5qqqsyqcyq5rqwzq\
        fqqqsyqcyq5rqwzqfqqqsyqcyq5rqwzqfqypqdq5xysxxatsyp3k7enxv4jsxqzpu9qrsgquk0rl77nj30yxdy8j9v\
        dx85fkpmdla2087ne0xh8nhedh8w27kyke0lp53ut353s06fv3qfegext0eh0ymjpf39tuven09sam30g4vgpfna3r\
        h";
    /// This one names its payee before its secret, and has route hints.
    const HINTED: &str = "lnbc100p1psj9jhxdqud3jxktt5w46x7unfv9kz6mn0v3jsnp4q0d3p2sfluzdx45tqcsh2pu5qc7lgq0xs578ngs6\
        s0s68ua4h7cvspp5q6rmq35js88zp5dvwrv9m459tnk2zunwj5jalqtyxqulh0l5gflssp5nf55ny5gcrfl30xuhzj\
        3nphgj27rstekmr9fw3ny5989s300gyus9qyysgqcqpcrzjqw2sxwe993h5pcm4dxzpvttgza8zhkqxpgffcrf5v25\
        nwpr3cmfg7z54kuqq8rgqqqqqqqq2qqqqq9qq9qrzjqd0ylaqclj9424x9m8h2vcukcgnm6s56xfgu3j78zyqzhgs4\
        hlpzvznlugqq9vsqqqqqqqlgqqqqqeqq9qrzjqwldmj9dha74df76zhx6l9we0vjdquygcdt3kssupehe64g6yyp5y\
        z5rhuqqwccqqyqqqqlgqqqqjcqq9qrzjqf9e58aguqr0rcun0ajlvmzq3ek63cw2w282gv3z5uupmuwvgjtq2z55qs\
        qqg6qqqyqqqrtnqqqzq3cqygrzjqvphmsywntrrhqjcraumvc4y6r8v4z5v593trte429v4hredj7ms5z52usqq9ng\
        qqqqqqqlgqqqqqqgq9qrzjq2v0vp62g49p7569ev48cmulecsxe59lvaw3wlxm7r982zxa9zzj7z5l0cqqxusqqyqq\
        qqlgqqqqqzsqygarl9fh38s0gyuxjjgux34w75dnc6xp2l35j7es3jd4ugt3lu0xzre26yg5m7ke54n2d5sym4xcmx\
        tl8238xxvw5h5h5j5r6drg6k6zcqj0fcwg";

    #[test]
    fn the_secret_is_the_one_that_ldk_reads() {
        for text in [PLAIN, HINTED] {
            let secret = text.parse::<Bolt11Invoice>().unwrap().payment_secret().0.to_vec();
            assert_eq!(payment_addr(text).as_ref(), Some(&secret));
            assert_eq!(payment_addr(&text.to_uppercase()).as_ref(), Some(&secret));
            for end in 0..text.len() {
                assert!(payment_addr(&text[..end]).is_none_or(|found| found == secret));
            }
        }
        for other in ["", "ln1", "é1é", &PLAIN[2..]] {
            assert_eq!(payment_addr(other), None);
        }
    }

    #[test]
    fn the_terms_are_those_of_the_verified_invoice_with_its_defaults() {
        for text in [PLAIN, HINTED] {
            let verified: Bolt11Invoice = text.parse().unwrap();
            let shown = terms(&text.parse().unwrap());
            assert_eq!(shown.payment_hash, verified.payment_hash().to_string());
            assert_eq!(Some(shown.num_msat), verified.amount_milli_satoshis().map(signed));
            assert_eq!(shown.timestamp, signed(verified.duration_since_epoch().as_secs()));
            assert_eq!(shown.expiry, signed(verified.expiry_time().as_secs()));
            assert_eq!(shown.cltv_expiry, signed(verified.min_final_cltv_expiry_delta()));
            assert_eq!(shown.route_hints.len(), verified.route_hints().len());
        }
    }
}
