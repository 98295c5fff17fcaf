"""An app that 0.5.0 can also run. Its attributes are its versions."""

from tq import App


def bill() -> None: ...


def __getattr__(version):
    if version not in ("limited", "unlimited"):
        raise AttributeError(version)
    app = App()
    limits = [app.limit("plan", quota="1/366d")] if version == "limited" else []
    app.task(name="bill", queue="billing", timeout=200, limits=limits)(bill)
    return app
