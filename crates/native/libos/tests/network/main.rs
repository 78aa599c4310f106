//! Tests the network stack with two library OS instances on a simulated link, in virtual time.

#[path = "../hostile/drive.rs"]
#[allow(dead_code)]
mod drive;
mod exercise;
mod frames;
mod ip;
mod link;
mod machine;
mod multicast;
mod sockets;
mod tcp;
mod transfers;
