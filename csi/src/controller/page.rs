//! Pagination for the list RPCs. A token names the last entry of the previous page, so paging stays
//! correct while entries are added and removed.

use curve_types::ClusterId;

use crate::error::CsiError;

/// Default and maximum page size; keeps responses well below gRPC's 4 MiB limit.
pub const PAGE: u32 = 1000;

/// Everything up to and including this has been listed. `CLUSTER_UUID/NAME` on the wire.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    pub cluster: ClusterId,
    pub name: String,
}

impl Token {
    /// `rpc` names the calling RPC in the error message.
    pub fn parse(rpc: &'static str, text: &str) -> Result<Option<Self>, CsiError> {
        if text.is_empty() {
            return Ok(None);
        }
        let error = || CsiError::Token { rpc, token: text.to_owned() };
        let (cluster, name) = text.split_once('/').ok_or_else(error)?;
        let cluster = cluster.parse().map_err(|_| error())?;
        Ok(Some(Self { cluster, name: name.to_owned() }))
    }

    /// The token for the page that follows the entry `name`.
    pub fn after(cluster: ClusterId, name: &str) -> String {
        format!("{cluster}/{name}")
    }
}

/// The name after which to list in `cluster`, or `None` if earlier pages covered that cluster.
pub fn start(token: Option<&Token>, cluster: ClusterId) -> Option<&str> {
    match token {
        Some(token) if cluster < token.cluster => None,
        Some(token) if cluster == token.cluster => Some(&token.name),
        _ => Some(""),
    }
}

/// The page size for a request.
pub fn limit(max_entries: i32) -> Result<u32, CsiError> {
    match u32::try_from(max_entries) {
        Ok(0) => Ok(PAGE),
        Ok(limit) => Ok(limit.min(PAGE)),
        Err(_) => Err(CsiError::invalid("max_entries", "is negative")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back_and_garbage_is_refused() {
        let cluster = ClusterId::random();
        let text = Token::after(cluster, "pvc/odd name");
        let token = Token::parse("ListVolumes", &text).expect("valid");
        assert_eq!(token, Some(Token { cluster, name: "pvc/odd name".to_owned() }));
        assert_eq!(Token::parse("ListVolumes", "").expect("none"), None);
        for text in ["x", "7", "a/b", "invalid-token"] {
            let error = Token::parse("ListVolumes", text);
            assert!(matches!(error, Err(CsiError::Token { .. })), "{text}");
        }
    }
}
