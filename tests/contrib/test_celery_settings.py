"""Celery's URLs and options."""

import pytest
from celery import Celery

import corgi
from corgi.contrib.celery.settings import Cluster, masked, without_secrets
from corgi.contrib.celery.worker import keep_reconnecting


def test_urls_give_addresses_credentials_tls_and_the_prefix() -> None:
    cluster = Cluster(["corgis://ada:p%40ss@a:1,b:2/shop?ca=ca.pem", "corgis://c:3"], {"visibility_timeout": 1})
    endpoint = cluster.endpoint
    assert (endpoint.servers, endpoint.user, endpoint.password) == ("a:1,b:2,c:3", "ada", "p@ss")
    assert (endpoint.tls, cluster.queue("mail")) == (corgi.TLS(ca="ca.pem"), "shop.mail")
    assert Cluster(["corgi://a:1"], {}, ssl={"ssl_ca_certs": "ca.pem"}).endpoint.tls == corgi.TLS(ca="ca.pem")


@pytest.mark.parametrize("url", ["corgi://ada:secret@a:1/x", "corgis://a:1,b:2?token=secret&ca=f"])
def test_secrets_are_not_displayed(url: str) -> None:
    assert "secret" not in masked(f"{url};{url}") + without_secrets(url)
    assert Cluster([without_secrets(url)], {}).endpoint.tls == Cluster([url], {}).endpoint.tls


def test_report_hides_the_token_of_the_result_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.architecture", lambda: ())  # it starts a program
    url = "corgi://a:1/shop?token=hush"
    with Celery(broker=url, backend=f"{url};{url}", set_as_current=False) as app:
        report = app.bugreport()
    assert "results:corgi://a:1/shop" in report
    assert "hush" not in report


def test_token_in_the_result_url_is_refused_beside_another_broker() -> None:
    app = Celery(broker="memory://", backend="corgi://a:1?token=hush", set_as_current=False)
    with app, pytest.raises(corgi.CorgiError, match="result_backend_transport_options"):
        _ = app.backend


@pytest.mark.parametrize("options", [{"attempts": 0}, {"atempts": 3}, {"session_timeout": "soon"}])
def test_invalid_options_are_refused(options: dict[str, object]) -> None:
    with pytest.raises(corgi.CorgiError, match=next(iter(options))):
        Cluster(["corgi://a:1"], options)


@pytest.mark.parametrize("transport", [None, "corgi.contrib.celery:Transport"])
def test_worker_reconnects_without_a_limit(transport: str | None) -> None:
    with Celery(broker="corgi://a:1", set_as_current=False) as app:
        app.conf.broker_transport = transport
        keep_reconnecting(app)
        assert app.conf.broker_connection_max_retries is None
