//! Stores the gateways' list of macaroons. Only they have the key that checks a record, so the node does not read one.

use holdfast_proto::{error::Error, node::v1};

use super::{Gateways, name};

const LISTED: &str = "listed-tokens";
const PAGE: usize = 1000;

impl Gateways {
    /// Stores the record, unless the list has another one than its sender has expected.
    pub async fn register_token(&self, request: v1::RegisterTokenRequest) -> Result<v1::RegisterTokenResponse, Error> {
        self.calls.must_run()?;
        let id = name("token_id", &request.token_id)?;
        if request.record.is_empty() {
            return Err(Error::misuse("record", "must not be empty"));
        }
        let record = {
            let _changing = self.lock();
            match self.kv.get(LISTED, id) {
                Some(stored) if stored != request.replaces => stored,
                _ => {
                    self.kv.put(LISTED, id, request.record.clone());
                    request.record
                }
            }
        };
        self.calls.committed().await?;
        Ok(v1::RegisterTokenResponse { record })
    }

    /// Returns the next page of the list.
    pub fn list_tokens(&self, request: &v1::ListTokensRequest) -> v1::ListTokensResponse {
        let page = self.kv.page(LISTED, "", Some(request.after.as_str()), PAGE);
        let tokens = page.into_iter().map(|(token_id, record)| v1::ListedToken { token_id, record }).collect();
        v1::ListTokensResponse { tokens }
    }
}
