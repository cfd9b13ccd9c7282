"""Two paths are one file if they are the same place in the same file system."""

from pathlib import Path

import keras
import pytest

from tf_syncdist.keras_hooks.shared_files import _files_of, file_identity, identity

# As two machines list them: a disk each, which were copied from one image, and a common one.
HERE = """\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
30 22 0:40 / /home rw - nfs4 server:/export/home rw
31 22 0:41 /team /data\\040sets rw master:2 - nfs4 server:/export rw
32 22 0:42 / /bucket rw - fuse.gcsfuse my-bucket rw
33 22 0:43 / /scratch rw - tmpfs tmpfs rw
34 22 8:1 /var/jobs /jobs rw - ext4 /dev/sda1 rw
35 22 0:44 / /merged rw - fuse.mergerfs a:b rw
"""
THERE = """\
22 1 8:1 / / rw,relatime - ext4 /dev/sda1 rw
30 22 0:50 / /mnt/nfs rw - nfs4 server:/export rw
32 22 0:51 / /gcs rw - fuse.gcsfuse my-bucket rw
33 22 0:43 / /scratch rw - tmpfs tmpfs rw
35 22 0:44 / /merged rw - fuse.mergerfs a:b rw
"""


def here(path: str) -> str:
    return identity(path, HERE.splitlines(), "here")


def there(path: str) -> str:
    return identity(path, THERE.splitlines(), "there")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("/home/me/log.csv", "/mnt/nfs/home/me/log.csv"),
        ("/data sets/log.csv", "/mnt/nfs/team/log.csv"),
        ("/bucket/log.csv", "/gcs/log.csv"),
    ],
)
def test_machines_share_what_comes_from_one_server(one: str, other: str) -> None:
    assert here(one) == there(other)


@pytest.mark.parametrize("path", ["/root/log.csv", "/scratch/log.csv", "/merged/log.csv"])
def test_every_machine_has_disks_of_its_own(path: str) -> None:
    assert here(path) != there(path)
    assert here(path) == here(path)


def test_a_directory_can_be_mounted_at_a_second_place() -> None:
    assert here("/jobs/a") == here("/var/jobs/a") != here("/var/jobs/b")


def test_paths_of_this_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "linked").symlink_to(tmp_path)
    names = [tmp_path / "log.csv", "log.csv", "linked/log.csv", f"file://{tmp_path}/log.csv"]
    assert len({file_identity(n) for n in names}) == 1
    assert file_identity("log-1.csv") != file_identity("log.csv")
    assert file_identity("gs://bucket/logs/") == file_identity("gs://bucket/logs")


def test_files_are_found_in_lists_within_lists(tmp_path: Path) -> None:
    log = keras.callbacks.CSVLogger(str(tmp_path / "log.csv"))
    ((found, _),) = _files_of([keras.callbacks.CallbackList([log])])
    assert found is log
