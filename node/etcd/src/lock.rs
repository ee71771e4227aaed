//! The service `Lock`.

use pgraft_kv as kv;
use tonic::{Request, Response, Status};

use crate::access::{Access, Caller, KeyRange};
use crate::api::{Api, answer};
use crate::proto::v3lockpb::lock_server::Lock;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::status::unexpected;

#[tonic::async_trait]
impl Lock for Api {
    /// The create revision of the returned key is a fencing token: compare it in each transaction
    /// that the lock protects.
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let LockRequest { name, lease } = request.get_ref();
        let user = self.allow(&request, &prefix_access(name, *lease)).await?;
        let caller = Caller::of(&request);
        let LockRequest { name, lease } = request.into_inner();
        let place = self.join_line(&user, &name, lease, Vec::new()).await?;
        let wait = {
            let (api, user, place) = (self.clone(), user.clone(), place.clone());
            async move { api.wait_for_turn(&user, &caller, &place).await }
        };
        let key = place.key.clone();
        let revision = self.in_line(user, place, wait).await?;
        answer(LockResponse { header: self.header(revision), key })
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let key = request.get_ref().key.clone();
        let range = KeyRange { key: key.clone(), range_end: Vec::new(), write: true };
        let user = self.allow(&request, &Access::Keys(vec![range])).await?;
        match self.command(&user, &kv::Command::DeleteRange(kv::DeleteRange::key(key))).await? {
            kv::Reply::DeleteRange { revision, .. } => {
                answer(UnlockResponse { header: self.header(revision) })
            }
            other => Err(unexpected(&other)),
        }
    }
}

/// The access needed to read and write all keys with the prefix `name/`, and to attach them to
/// `lease`.
pub(crate) fn prefix_access(name: &[u8], lease: i64) -> Access {
    let (key, range_end) = kv::prefix_range(&[name, b"/"].concat());
    let range = |write| KeyRange { key: key.clone(), range_end: range_end.clone(), write };
    Access::with_lease(vec![range(false), range(true)], lease)
}
