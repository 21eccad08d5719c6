//! Tells the operator what BTCPay Server needs besides the connection string.
//!
//! Older versions trust the gateway by the string's `certthumbprint`. Newer ones ignore it, and verify the certificate
//! as a browser does. Since 2.4.5 they also refuse private addresses that their administrator has not listed.

use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};

/// `address` is the `host:port` of the connection string, and `file` has the certificates of `chain`.
pub fn advice(address: &str, file: &str, chain: &[CertificateDer<'_>]) -> String {
    let mut text = format!(
        "newer versions of BTCPay Server ignore certthumbprint. On its machine or in its container:\n\
         - add the last certificate of {file} to the system's trusted ones\n\
         - if the gateway's address is private, set BTCPAY_SSRFEXCEPTIONS={address}\n"
    );
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    if !chain.first().is_some_and(|own| names(own, host)) {
        text += &format!(
            "they will also refuse this certificate, because it does not name {host}: give an --address that it names, or \
             remove it and its key, and run `holdfast-gateway init --host {host}`. Other clients then need the new one\n"
        );
    }
    text
}

fn names(certificate: &CertificateDer<'_>, host: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), ServerName::try_from(host)) {
        (Ok(certificate), Ok(host)) => verify_server_name(&certificate, &host).is_ok(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_names_the_file_the_exception_and_an_address_that_the_certificate_lacks() {
        let made = rcgen::generate_simple_self_signed(["gateway.example", "::1"].map(String::from)).unwrap();
        let chain = [made.cert.der().clone()];
        for (address, is_named) in [("gateway.example:9740", true), ("[::1]:9740", true), ("10.0.0.5:9740", false)] {
            let text = advice(address, "/etc/tls.cert", &chain);
            assert!(text.contains("/etc/tls.cert") && text.contains(&format!("SSRFEXCEPTIONS={address}\n")), "{text}");
            assert_eq!(text.contains("init --host"), !is_named, "{text}");
        }
    }
}
