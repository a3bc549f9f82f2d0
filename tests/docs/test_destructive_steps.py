"""The table of destructive steps is complete, and a test shows that each of its checks can fail."""

import re
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

import corgi

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/guides/operations/destructive-steps.md").read_text(encoding="utf-8")
DESTRUCTIVE = re.compile("delete|remove|prune|purge|trim|drop|reset|restore|revoke|cancel|promote|unfreeze|loss|over$")
HARMLESS = {"bench failover", "user recover"}

# The start of each check in the table, and the test in which it fails or refuses.
TESTS = {
    "corgi store verify": "test_verify_fails_until_a_move_has_ended_and_a_replica_replaces_its_target",
    "corgi store accept-loss": "test_missing_object_is_listed_and_declared_lost_only_on_request",
    "corgi store fail-over": "test_location_without_the_objects_is_used_only_by_force",
    "corgi store take-over": "test_store_without_the_objects_is_taken_over_only_by_force",
    "corgi node safe-to-stop": "test_old_data_is_needed_until_a_recovery_has_made_its_replicas",
    "corgi node remove": "test_dry_run_and_pause_move_nothing",
    "corgi node safe-to-delete FOLDER": "test_folder_of_a_node_is_needed_while_it_runs_or_has_a_spool",
    "helm upgrade": "test_an_unfinished_drain_deletes_no_pod_and_is_rolled_back",
    "corgi backup prune": "test_prune_keeps_everything_while_the_newest_backup_is_damaged",
    "corgi backup verify": "test_damage_is_found",
    "corgi backup restore": "test_a_damaged_backup_replaces_nothing",
    "corgi cluster recover": "test_a_cluster_is_recovered_from_one_disk",
    "Database.run": "test_offset_of_lost_messages_is_refused_until_it_is_set",
    "corgi node safe-to-delete DATA": "test_old_data_is_needed_until_a_restored_cluster_is_resumed",
    "corgi server --accept-loss": "test_lost_votes_are_not_accepted_where_others_know_them",
    "The older release": "test_a_folder_keeps_its_feature_level_and_older_releases_refuse_it",
    "corgi cluster tls --ca": "test_the_ca_is_rotated_under_load_without_a_restart",
    "corgi cluster gateway-keys remove": "test_the_commands_rotate_the_key_of_a_new_cluster",
    "corgi user remove": "test_the_last_administrator_stays_and_can_be_recovered",
    "corgi group delete": "test_a_group_is_listed_described_and_deleted",
    "outbox.status()": "test_asyncio_application_starts_during_an_outage",
    "The guide's assertion": "test_outbox_check_fails_while_a_message_is_left",
    "corgi mirror promote": "test_promotion_is_refused_until_the_source_is_quiet_and_copied",
    "corgi mirror unfreeze": "test_checked_unfreeze_needs_the_standby_and_its_following_copy",
    "corgi mirror compare": "test_former_primary_is_frozen_compared_and_made_the_standby",
}


def test_each_check_has_a_test() -> None:
    rows = PAGE.partition("| Step | Check |\n|---|---|\n")[2].partition("\n\n")[0].splitlines()
    checks = [row.split(" | ")[1].lstrip("[`") for row in rows]
    sources = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    assert not [start for start in TESTS if not any(check.startswith(start) for check in checks)]
    assert not [check for check in checks if not check.startswith(tuple(TESTS))]
    assert not [name for name in TESTS.values() if f"def {name}(" not in sources]


def test_each_destructive_command_is_listed() -> None:
    reference = (ROOT / "docs/reference/cli.md").read_text(encoding="utf-8")
    commands = set(filter(DESTRUCTIVE.search, re.findall(r"^#+ corgi (.+)", reference, re.MULTILINE)))
    assert "backup prune" in commands
    assert not [command for command in commands - HARMLESS if f"`corgi {command}" not in PAGE]


@pytest.mark.parametrize(("prepared", "text"), [("shop", "1 messages are still prepared"), ("other", "not been sent")])
def test_outbox_check_fails_while_a_message_is_left(tmp_path, monkeypatch, prepared, text) -> None:
    guide = (ROOT / "docs/guides/prepared-outbox.md").read_text(encoding="utf-8")
    check = guide.partition("## Migrations")[2].partition("```python\n")[2].partition("```")[0]
    listed = [corgi.OpenTransaction(prepared, "prepared", age_ms=0, life_ms=0, partitions=(), id="1")]
    monkeypatch.setattr(corgi, "connect_sync", lambda: nullcontext(SimpleNamespace(transactions=lambda: listed)))
    monkeypatch.chdir(tmp_path)
    engine = sa.create_engine("sqlite:///shop.sqlite")
    with engine.begin() as connection:
        connection.execute(sa.text("CREATE TABLE corgi_outbox AS SELECT 'shop' AS producer UNION SELECT ''"))
    engine.dispose()
    with pytest.raises(AssertionError, match=text):
        exec(check, {})  # noqa: S102 - our own document
