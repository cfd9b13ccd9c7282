"""`python run_module.py MODULE ARGUMENTS...` runs a module of this very package as a program.

With `python -m` another copy of the package could be found first. PYTHONPATH cannot prevent that:
it stands before the standard library, and where this package is installed it would put all of
site-packages there, with an old backport of `pathlib`, say.
"""

import sys


def main() -> None:
    import importlib.util
    import os
    import runpy

    package = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    spec = importlib.util.spec_from_file_location(
        "tf_syncdist", os.path.join(package, "__init__.py"), submodule_search_locations=[package]
    )
    assert spec is not None and spec.loader is not None
    sys.modules["tf_syncdist"] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    # For what is installed beside it, and nowhere else.
    sys.path.append(os.path.dirname(package))
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    if not sys.flags.safe_path:
        # This file's directory, where modules may be called like others elsewhere.
        del sys.path[0]
    main()
