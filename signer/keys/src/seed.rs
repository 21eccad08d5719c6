//! The seed, and the source of fresh ones.

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::error::CustodyError;

/// The seed of the channel and wallet keys: 32 bytes, as LDK's `KeysManager` takes them. It exists only during a call;
/// a long-lived copy is [`Locked`](crate::memory::Locked).
pub type Seed = Zeroizing<[u8; 32]>;

/// Compares two seeds in constant time.
pub fn same_seed(a: &Seed, b: &Seed) -> bool {
    a.as_slice().ct_eq(b.as_slice()).into()
}

/// Bytes from the kernel's random generator.
pub fn random<const N: usize>() -> Result<Zeroizing<[u8; N]>, CustodyError> {
    let mut bytes = Zeroizing::new([0; N]);
    getrandom::fill(bytes.as_mut_slice())
        .map_err(|e| CustodyError::Unavailable(format!("the kernel's random generator: {e}")))?;
    Ok(bytes)
}
