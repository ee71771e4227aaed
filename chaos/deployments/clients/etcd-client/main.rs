//! Tests a cluster of three nodes with the crate `etcd-client`. The arguments are their addresses.

use etcd_client::{
    Client, Compare, CompareOp, Error, EventType, GetOptions, LockOptions, PutOptions,
    ResignOptions, Txn, TxnOp, WatchOptions,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let addresses: Vec<String> = std::env::args().skip(1).collect();
    let mut client = Client::connect(addresses, None).await?;
    keys(&mut client).await?;
    lease_and_watch(&mut client).await?;
    lock_and_election(&mut client).await?;
    let (members, leader) = (client.member_list().await?, client.status().await?.leader());
    assert_eq!(members.members().len(), 3);
    assert!(members.members().iter().any(|member| member.id() == leader));
    Ok(())
}

async fn keys(client: &mut Client) -> Result<(), Error> {
    client.put("rust/a", "1", None).await?;
    let replace = Txn::new()
        .when([Compare::value("rust/a", CompareOp::Equal, "1")])
        .and_then([TxnOp::put("rust/a", "2", None), TxnOp::put("rust/b", "3", None)]);
    assert!(client.txn(replace.clone()).await?.succeeded());
    assert!(!client.txn(replace).await?.succeeded());
    let all = client.get("rust/", Some(GetOptions::new().with_prefix())).await?;
    assert_eq!(all.kvs().iter().map(|pair| pair.value()).collect::<Vec<_>>(), [b"2", b"3"]);
    assert_eq!(client.delete("rust/a", None).await?.deleted(), 1);
    Ok(())
}

async fn lease_and_watch(client: &mut Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    let put = client.put("rust/leased", "1", Some(PutOptions::new().with_lease(lease))).await?;
    let from_put = WatchOptions::new().with_start_revision(put.header().unwrap().revision());
    let mut watch = client.watch("rust/leased", Some(from_put)).await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(renewals.message().await?.unwrap().ttl(), 60);
    client.lease_revoke(lease).await?;
    let mut kinds = Vec::new();
    while kinds.len() < 2 {
        let response = watch.message().await?.unwrap();
        kinds.extend(response.events().iter().map(|event| event.event_type()));
    }
    assert_eq!(kinds, [EventType::Put, EventType::Delete]);
    Ok(())
}

async fn lock_and_election(client: &mut Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    let lock = client.lock("rust/lock", Some(LockOptions::new().with_lease(lease))).await?;
    assert_eq!(client.get(lock.key(), None).await?.count(), 1);
    client.unlock(lock.key()).await?;
    assert_eq!(client.get(lock.key(), None).await?.count(), 0);
    let leader = client.campaign("rust/election", "me", lease).await?.take_leader().unwrap();
    assert_eq!(client.leader("rust/election").await?.kv().unwrap().value(), b"me");
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    assert!(client.leader("rust/election").await.is_err());
    Ok(())
}
