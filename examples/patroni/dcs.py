"""Quorate as the distributed configuration store of Patroni 4. README.md says how to install this file.

The leader key has a time to live, and belongs to no session. A session would end with Patroni's process, and a replica
would then be promoted while the old primary's PostgreSQL still accepts writes.
"""

import json
import logging

from patroni import dcs
from patroni.exceptions import DCSError

import quorate
from quorate import op

logger = logging.getLogger(__name__)


class Quorate(dcs.AbstractDCS):
    def __init__(self, config, mpp):
        super().__init__(config, mpp)
        self._ttl, self._timeout = config.get("ttl", 30), config.get("retry_timeout", 10)
        self._client = quorate.connect(config["url"], secret=config.get("secret"))

    @property
    def ttl(self):
        return self._ttl

    def set_ttl(self, ttl):
        self._ttl = ttl

    def set_retry_timeout(self, retry_timeout):
        self._timeout = retry_timeout

    def watch(self, leader_version, timeout):
        is_woken = super().watch(leader_version, timeout)
        self.event.clear()
        return is_woken

    # Reading

    def _load_cluster(self, path, loader):
        try:
            return loader(path)
        except quorate.QuorateError as error:
            raise DCSError(str(error)) from error

    def _postgresql_cluster_loader(self, path):
        rows = self._client.range(prefix=path, timeout=self._timeout)
        keys = {row.key.decode().removeprefix(path): (row.mod_revision, row.value.decode()) for row in rows}
        members = {}
        for key, (revision, value) in keys.items():
            if (name := key.removeprefix("members/")) != key:
                members[name] = dcs.Member.from_node(revision, name, None, value)

        def parse(key, parser):
            return parser(*keys[key]) if key in keys else None

        def leader(revision, name):
            return dcs.Leader(revision, None, members.get(name, dcs.Member(-1, name, None, {})))

        return dcs.Cluster(
            parse("initialize", lambda _, value: value),
            parse("config", dcs.ClusterConfig.from_node),
            parse("leader", leader),
            dcs.Status.from_node(parse("status", lambda _, value: value)),
            list(members.values()),
            parse("failover", dcs.Failover.from_node),
            parse("sync", dcs.SyncState.from_node) or dcs.SyncState.empty(),
            parse("history", dcs.TimelineHistory.from_node),
            parse("failsafe", lambda _, value: json.loads(value)),
        )

    def _mpp_cluster_loader(self, path):
        raise DCSError("this module does not support Citus; remove the section `citus`")

    # Writing

    def _commit(self, operation, *conditions, must_answer=False):
        """Return the revision, or False. For the leader key, Patroni has to tell an outage from a refusal."""
        try:
            done = self._client.transaction().when(*conditions).then(operation).commit(timeout=self._timeout)
        except quorate.QuorateError as error:
            if must_answer:
                raise DCSError(str(error)) from error
            logger.warning("%r failed: %s", operation, error)
            return False
        return done.succeeded and done.revision

    def _put(self, key, value, version=None, ttl=None):
        return self._commit(op.put(key, value.encode(), ttl=ttl), *self._unchanged(key, version))

    def _unchanged(self, key, version):
        return [] if version is None else [op.mod_revision(key) == version]

    def _lead_if(self, condition):
        lead = op.put(self.leader_path, self._name.encode(), ttl=self._ttl)
        return bool(self._commit(lead, condition, must_answer=True))

    def attempt_to_acquire_leader(self):
        return self._lead_if(op.missing(self.leader_path))

    def _update_leader(self, leader):
        # The key may have expired since Patroni read it. Unless another member was faster, the primary takes it again.
        return self._lead_if(op.value(self.leader_path) == self._name.encode()) or self.attempt_to_acquire_leader()

    def _delete_leader(self, leader):
        return self._commit(op.delete(self.leader_path), op.value(self.leader_path) == self._name.encode())

    def take_leader(self):
        return self._put(self.leader_path, self._name, ttl=self._ttl)

    def touch_member(self, data):
        return self._put(self.member_path, json.dumps(data), ttl=self._ttl)

    def initialize(self, create_new=True, sysid=""):
        condition = op.missing if create_new else op.exists
        return self._commit(op.put(self.initialize_path, sysid.encode()), condition(self.initialize_path))

    def cancel_initialization(self):
        return self._commit(op.delete(self.initialize_path))

    def set_config_value(self, value, version=None):
        return self._put(self.config_path, value, version)

    def set_failover_value(self, value, version=None):
        return self._put(self.failover_path, value, version)

    def set_history_value(self, value):
        return self._put(self.history_path, value)

    def set_sync_state_value(self, value, version=None):
        return self._put(self.sync_path, value, version)

    def delete_sync_state(self, version=None):
        return self._commit(op.delete(self.sync_path), *self._unchanged(self.sync_path, version))

    def _write_status(self, value):
        return self._put(self.status_path, value)

    def _write_failsafe(self, value):
        return self._put(self.failsafe_path, value)

    def _write_leader_optime(self, last_lsn):
        return self._put(self.leader_optime_path, last_lsn)

    def delete_cluster(self):
        return self._commit(op.delete_range(prefix=self.client_path("")))
