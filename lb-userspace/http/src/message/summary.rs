//! What the head of an answer says about its request, in either version of HTTP.

use http::StatusCode;

use super::grpc;

#[derive(Clone, Debug)]
pub(crate) struct Summary {
    /// For a call of gRPC that has failed at once, this is the translation of its own status.
    pub(crate) status: StatusCode,
    /// True if the head says that the call is in no log.
    pub(crate) says_not_leader: bool,
    /// The `Location` of a redirect that keeps the method.
    pub(crate) redirect: Option<Box<[u8]>>,
}

impl Summary {
    /// `value_of` returns the first field with a name.
    pub(crate) fn new<'a>(
        status: StatusCode,
        value_of: impl Fn(&'static str) -> Option<&'a [u8]>,
    ) -> Self {
        let code = value_of(grpc::STATUS);
        let keeps_method = matches!(
            status,
            StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
        );
        Self {
            status: code
                .filter(|_| status == StatusCode::OK)
                .map_or(status, grpc::to_http_status),
            says_not_leader: code
                .is_some_and(|code| grpc::says_not_leader(code, value_of(grpc::MESSAGE))),
            redirect: keeps_method
                .then(|| value_of("location"))
                .flatten()
                .map(Box::from),
        }
    }
}
