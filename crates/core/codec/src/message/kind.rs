//! Frame kinds, one per message.

/// [`super::WireMessage::Hello`]
pub const HELLO: u8 = 1;
/// [`super::WireMessage::Welcome`]
pub const WELCOME: u8 = 2;
/// [`super::WireMessage::Refuse`]
pub const REFUSE: u8 = 3;
/// [`super::WireMessage::State`]
pub const STATE: u8 = 4;
/// [`super::WireMessage::StateEnd`]
pub const STATE_END: u8 = 5;
/// [`super::WireMessage::Ready`]
pub const READY: u8 = 6;
/// [`pollux_types::Message::Records`]; also used in log files.
pub const RECORDS: u8 = 7;
/// [`pollux_types::Message::Ack`]
pub const ACK: u8 = 8;
/// [`pollux_types::Message::Heartbeat`]
pub const HEARTBEAT: u8 = 9;
/// [`pollux_types::Message::Goodbye`]
pub const GOODBYE: u8 = 10;
/// [`super::WireMessage::End`]
pub const END: u8 = 11;
/// [`super::WireMessage::Greet`]
pub const GREET: u8 = 13;
/// [`super::WireMessage::Challenge`]
pub const CHALLENGE: u8 = 14;
/// [`super::WireMessage::Proof`]
pub const PROOF: u8 = 15;
/// [`pollux_types::Message::Handover`]
pub const HANDOVER: u8 = 12;
/// [`pollux_types::Message::Network`]
pub const NETWORK: u8 = 16;
/// [`super::WireMessage::Running`]
pub const RUNNING: u8 = 18;
/// [`super::WireMessage::SnapshotLsn`]
pub const SNAPSHOT_LSN: u8 = 19;
/// [`super::WireMessage::Disks`]
pub const DISKS: u8 = 20;
/// [`pollux_types::Message::Joined`]
pub const JOINED: u8 = 21;
/// A chunk of a long frame ([`crate::chunk`]), not a message.
pub const CHUNK: u8 = 17;
/// [`super::WireMessage::DiskChecksums`]
pub const DISK_CHECKSUMS: u8 = 24;
/// [`pollux_types::Message::Checkpoint`]
pub const CHECKPOINT: u8 = 25;
/// [`pollux_types::Message::CheckpointAck`]
pub const CHECKPOINT_ACK: u8 = 26;
/// [`super::WireMessage::Orbit`]
pub const ORBIT: u8 = 27;
/// [`pollux_types::Message::Retain`]
pub const RETAIN: u8 = 28;
/// [`super::WireMessage::MachineReply`]
pub const MACHINE_REPLY: u8 = 29;
/// [`super::WireMessage::Keepalive`]
pub const KEEPALIVE: u8 = 30;
/// [`pollux_types::Message::ExchangeRequest`]
pub const EXCHANGE_REQUEST: u8 = 33;
/// [`pollux_types::Message::ExchangeOffer`]
pub const EXCHANGE_OFFER: u8 = 34;
/// [`pollux_types::Message::Follow`]
pub const FOLLOW: u8 = 35;
/// [`pollux_types::Message::DiskLatency`]
pub const DISK_LATENCY: u8 = 36;
/// [`super::WireMessage::PrepareTakeover`]
pub const PREPARE_TAKEOVER: u8 = 37;
/// [`super::WireMessage::TakeoverPrepared`]
pub const TAKEOVER_PREPARED: u8 = 38;
/// [`super::WireMessage::Attach`]
pub const ATTACH: u8 = 39;
/// [`pollux_types::Message::Following`]
pub const FOLLOWING: u8 = 40;
/// [`pollux_types::Message::Computing`]
pub const COMPUTING: u8 = 41;
