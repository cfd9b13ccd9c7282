"""Host lists and host files in the forms that other tools and editors produce."""

from pathlib import Path

import pytest

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.remote.host_list import HostSpec, parse_hostfile, parse_hosts


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10.0.0.1,me@gpu-2:4,[::1]:2,10.0.0.1:2", {"10.0.0.1": 3, "me@gpu-2": 4, "::1": 2}),
        ("a, b:2,", {"a": 1, "b": 2}),
        ("a\nb\n", {"a": 1, "b": 1}),
        ("n[08-10]:2,m[1,3]", {"n08": 2, "n09": 2, "n10": 2, "m1": 1, "m3": 1}),
        ("me@r[1-2]n[1].lab", {"me@r1n1.lab": 1, "me@r2n1.lab": 1}),
        ("me@corp.example@host", {"me@corp.example@host": 1}),
        ("ssh://me@host:2222,ssh://b:22:3", {"ssh://me@host:2222": 1, "ssh://b:22": 3}),
        ("fd91::11,me@fe80::1%eth0 slots=2", {"fd91::11": 1, "me@fe80::1%eth0": 2}),
        ("a slots = 2 max_slots=20,b max-slots=4", {"a": 2, "b": 1}),
    ],
)
def test_valid_lists(text: str, expected: dict[str, int]) -> None:
    parsed = parse_hosts(text)
    assert parsed.hosts == [HostSpec(*item) for item in expected.items()]
    assert not parsed.warnings


def test_a_list_may_be_longer_than_a_file_name() -> None:
    names = [f"node-{number}.cluster.example.org" for number in range(1000)]
    assert [host.name for host in parse_hosts(",".join(names)).hosts] == names


def test_a_uri_has_a_name_with_its_port_and_a_hostname_without() -> None:
    (host,) = parse_hosts("ssh://me@[fd00::1]:2222").hosts
    assert (host.name, host.hostname) == ("[fd00::1]:2222", "fd00::1")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        *[
            (text, "must be an ssh destination")
            for text in ("-oProxyCommand=x", "a,-v", "me@-x", "ssh://-x", "a;b", "a b", "a,,b")
        ],
        *[
            (text, "must be an ssh destination")
            for text in ("$(a)", "[db]", "n[3-1]", "n[1", "a:2 slots=3", "=", "1::2::3")
        ],
        ("a:2222", "set `Port` in ~/.ssh/config"),
        ("a:0", "its number of workers"),
        ("n[1-999999999]", "at most 1000 workers"),
        ("a:600,b:600", "at most 1000 workers"),
        ("", "at least one host"),
        ("hosts.txt", "host file cannot be read"),
        ("no/such/file", "host file cannot be read"),
        ("/dev/zero", "must not exceed 1 MiB"),
    ],
)
def test_invalid_lists(text: str, message: str) -> None:
    with pytest.raises(LaunchError, match=message):
        parse_hosts(text)


def test_port_22_gets_a_warning() -> None:
    parsed = parse_hosts("a:22,b slots=22")
    assert parsed.hosts == [HostSpec("a", 22), HostSpec("b", 22)]
    (warning,) = parsed.warnings
    assert "a:22 means 22 workers" in warning


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_files_as_editors_save_them(
    encoding: str, newline: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = newline.join(["a slots=2", "# Zürich", "", "b:3  # Horovod", "\tc[1-2]"])
    (tmp_path / "hosts").write_bytes(text.encode(encoding))
    monkeypatch.setenv("HOME", str(tmp_path))
    assert parse_hosts("~/hosts").hosts == [("a", 2, 0), ("b", 3, 0), ("c1", 1, 0), ("c2", 1, 0)]


@pytest.mark.parametrize(
    ("encoding", "comment", "cause"),
    [
        ("utf-16", "", "the invalid byte 0xff"),
        ("utf-32", "", "the invalid byte 0xff"),
        ("utf-16-le", "", "NUL characters"),
        ("utf-16-be", "", "NUL characters"),
        ("cp1252", "# Zürich", "the invalid byte 0xfc"),
    ],
)
def test_another_encoding_is_named_as_the_cause(
    encoding: str, comment: str, cause: str, tmp_path: Path
) -> None:
    (tmp_path / "hosts").write_text(f"a slots=2 {comment}\nb\n", encoding)
    with pytest.raises(LaunchError, match=f"must be UTF-8.*hosts, which contains {cause}.*save it"):
        parse_hostfile(str(tmp_path / "hosts"))


def test_an_error_in_a_file_names_its_line(tmp_path: Path) -> None:
    (tmp_path / "inventory").write_text("a\n[db]\n")
    with pytest.raises(LaunchError, match=r"inventory, line 2: '\[db\]'"):
        parse_hostfile(str(tmp_path / "inventory"))


@pytest.mark.parametrize("text", ["gpu-1,4", "a,4\nb,4", "a,rack1\nb,rack2", "Hostname\na\nb"])
def test_a_table_is_not_read_as_a_list_of_hosts(tmp_path: Path, text: str) -> None:
    path = tmp_path / "hosts.csv"
    path.write_text(text)
    with pytest.raises(LaunchError, match=r"gpu-\d:4"):
        parse_hosts(str(path))
    path.write_text("a:4\nn[1,2]\n")
    assert parse_hosts(str(path)).hosts == [("a", 4, 0), ("n1", 1, 0), ("n2", 1, 0)]
