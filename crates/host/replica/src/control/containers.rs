//! Requests that concern one container of a native workload.

use super::RequestHandler;
use super::exec::ExecSessions;
use pollux_api::{Error, ErrorCode};
use pollux_libos::container::ContainerAction;

pub(super) fn to_guest_action(action: pollux_api::ContainerAction) -> ContainerAction {
    match action {
        pollux_api::ContainerAction::Start => ContainerAction::Start,
        pollux_api::ContainerAction::Stop => ContainerAction::Stop,
        pollux_api::ContainerAction::Restart => ContainerAction::Restart,
    }
}

impl RequestHandler {
    /// Returns the index of a container. The name may be left out if the workload has only one.
    pub(super) fn find_container(&self, verb: &str, name: Option<&str>) -> Result<usize, Error> {
        let mut names = Vec::from_iter(self.status.lock().containers.iter().map(|container| container.name.clone()));
        // The status follows the start of the machine by a moment.
        if names.is_empty() {
            names.extend(self.status.spec().containers().iter().map(|container| container.name.clone()));
        }
        let (code, cause) = match name {
            None if names.len() <= 1 => return Ok(0),
            None => (ErrorCode::InvalidRequest, "it has several containers".into()),
            Some(name) => match names.iter().position(|other| other == name) {
                Some(index) => return Ok(index),
                None => (ErrorCode::NotFound, format!("it has no container {name:?}")),
            },
        };
        Err(self.error(code, verb, &cause).hint(match names.is_empty() {
            true => "leave out --container".into(),
            false => format!("choose one with --container: {}", names.join(", ")),
        }))
    }

    pub(super) fn reach_container(&self, verb: &str, name: Option<&str>) -> Result<(&ExecSessions, usize), Error> {
        Ok((self.require_exec_agent(verb)?, self.find_container(verb, name)?))
    }

    pub(super) fn control_container(&self, name: &str, action: ContainerAction) -> Result<(), Error> {
        let verb = "control a container of";
        let (agent, container) = self.reach_container(verb, Some(name))?;
        match agent.control_container(container, action, self.status.spec().stop_timeout.0) {
            true => Ok(()),
            false => Err(self.error(ErrorCode::WrongState, verb, "it is exiting")),
        }
    }
}
