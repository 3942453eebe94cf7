//! Guests that leave a node in one move, for another node or for home: a single guest, or a group that shares memory.

use std::sync::Arc;

use afield_link::moving::{MovedGuest, Refusal};

use super::group::{self, Source};
use super::movers::{Movers, Moving};
use super::moving::{Failure, Passage, told_of_guest};
use super::removed::has_name;

/// One attempt to stop a guest and its group.
pub(super) struct Party<'a> {
    /// The guest whose move was requested.
    named: &'a Passage,
    /// Its memory has been pre-copied.
    follows: bool,
    /// The guests that have been asked to stop, in the order in which the target creates them. The caller commits or resumes each.
    pub(super) members: Vec<Passage>,
    guests: Vec<MovedGuest>,
    reserved: Vec<Moving<'a>>,
}

impl Passage {
    /// The pids of the guest's group.
    pub(super) fn group(&self) -> Result<Vec<u32>, Refusal> {
        self.awake.as_ref().map_err(Refusal::clone)?;
        group::members(&mut Party::new(self, false), &[self.deputy.pid])
    }
}

impl<'a> Party<'a> {
    pub(super) fn new(named: &'a Passage, follows: bool) -> Self {
        Self {
            named,
            follows,
            members: Vec::new(),
            guests: Vec::new(),
            reserved: Vec::new(),
        }
    }

    /// Stops the group, which was `found` a moment ago, and returns a description of each member.
    pub(super) fn depart(&mut self, found: Vec<u32>, movers: &'a Movers) -> Result<Vec<MovedGuest>, Failure> {
        let (pid, mut reserved) = (self.named.deputy.pid, Vec::new());
        let stopped = group::stop(self, (pid, found), (movers, &mut reserved));
        self.reserved.extend(reserved);
        stopped?;
        let mut guests = std::mem::take(&mut self.guests);
        let order: Vec<u32> = guests.iter().map(|guest| guest.spawn.pid).collect();
        let source = &self.named.source;
        for (index, guest) in guests.iter_mut().enumerate() {
            if !guest.sharers.is_empty() {
                let shared = told_of_guest(&source.name, source.node.shared(order[index], order.clone()));
                shared
                    .map_err(|refusal| group::blame(pid, order[index], refusal))?
                    .add_to(guest);
            }
            guest.sharers = order[..index].to_vec();
        }
        Ok(guests)
    }

    /// Whether this member is the guest whose move was requested.
    pub(super) fn is_named(&self, member: &Passage) -> bool {
        member.deputy.pid == self.named.deputy.pid
    }

    /// Turns a member's failure into that of the requested move.
    pub(super) fn blame(&self, member: &Passage, failure: impl Into<Failure>) -> Failure {
        match self.is_named(member) {
            true => failure.into(),
            false => group::blame(self.named.deputy.pid, member.deputy.pid, failure.into()).into(),
        }
    }
}

impl Source for Party<'_> {
    fn sharers(&mut self, seeds: &[u32]) -> Result<(Vec<u32>, bool), Refusal> {
        let source = &self.named.source;
        let sharers = source.node.sharers(seeds.to_vec());
        let sharers = sharers.map_err(|error| format!("node {}: {error}", source.name))?;
        let mut files = sharers
            .posix_objects
            .iter()
            .filter_map(|(path, inode)| source.mapped_file(path, *inode));
        Ok((sharers.pids, files.any(|file| has_name(&file))))
    }

    fn stop(&mut self, pid: u32) -> Result<bool, Failure> {
        let Passage { source, target, .. } = self.named;
        let deputy = match pid == self.named.deputy.pid {
            true => Arc::clone(&self.named.deputy),
            false => source
                .deputy(pid)
                .ok_or_else(|| Refusal::temporary("it is starting or ending"))?,
        };
        let member = Passage::new(source, target, deputy);
        member.awake.as_ref().map_err(Refusal::clone)?;
        member.keep_news()?;
        let departed = member.depart(self.follows && self.is_named(&member));
        self.members.push(member);
        let guest = departed?;
        let may_share = !guest.sharers.is_empty();
        self.guests.push(guest);
        Ok(may_share)
    }

    fn has_ended(&mut self, pid: u32) -> bool {
        let has_ended = self.sharers(&[pid]).is_ok_and(|(pids, _)| !pids.contains(&pid));
        if let Some(member) = self
            .members
            .pop_if(|member| has_ended && member.deputy.pid == pid)
        {
            member.give_news_back();
        }
        has_ended
    }
}
