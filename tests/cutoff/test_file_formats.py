"""A file of another format gets an error that names the right one."""

import pytest

from tf_syncdist.cutoff import files


def test_a_text_file_is_not_called_a_pickle(tmp_path):
    (tmp_path / "trace.csv").write_text("0.1,0.2\n0.3,0.1\n")
    with pytest.raises(ValueError, match=r"\(not an .npz file\)"):
        files.load(tmp_path / "trace.csv", "trace", (1,), (), ValueError)
