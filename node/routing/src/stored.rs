//! The stored form of a list of paths, for `#[serde(with)]`.

use lightning::{
    routing::router::{Path, Route},
    util::ser::{Readable, Writeable},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

pub fn serialize<S: Serializer>(paths: &[Path], to: S) -> Result<S::Ok, S::Error> {
    (!paths.is_empty()).then(|| Route { paths: paths.to_vec(), route_params: None }.encode()).serialize(to)
}

pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Path>, D::Error> {
    let Some(bytes) = Option::<Vec<u8>>::deserialize(from)? else { return Ok(Vec::new()) };
    Route::read(&mut &bytes[..]).map(|route| route.paths).map_err(D::Error::custom)
}
