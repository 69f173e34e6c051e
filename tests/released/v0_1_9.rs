//! What version 0.1.9 has added: conversions, and one call.

use crate::*;

fn names(builder: Builder, ids: Vec<NodeId>, cluster: ClusterName) -> Builder {
    let _: [&str; 2] = [ids[0].as_ref(), cluster.as_ref()];
    let _: [String; 2] = [(&cluster).into(), cluster.into()];
    builder.voters(&ids).voters(ids)
}

fn proxy(app: &App, to: &NodeId, timeout: Duration) -> io::Result<Stream> {
    Ok(app.open_stream(to, timeout)?)
}

#[test]
fn an_error_of_sending_keeps_its_reason_and_its_doubt() {
    let peer: NodeId = "n1".parse().unwrap();
    for (kind, io_kind, is_doubtful) in [
        (
            SendErrorKind::Timeout(peer.clone()),
            io::ErrorKind::TimedOut,
            true,
        ),
        (
            SendErrorKind::NotConnected(peer),
            io::ErrorKind::NotConnected,
            false,
        ),
    ] {
        let error = io::Error::from(kind.clone());
        assert_eq!(error.kind(), io_kind);
        assert_eq!(error.downcast::<SendErrorKind>().unwrap(), kind);

        let payload = Vec::new();
        assert_eq!(SendError { kind, payload }.may_have_arrived(), is_doubtful);
    }
}
