"""The sites with real processes, by name."""

from model.real.http_driver import HttpSite
from model.real.share_driver import ShareSite
from model.real.sqs_driver import SqsSite
from model.real.sync_driver import SyncSite

SITES = {site.name: site for site in (SyncSite, HttpSite, SqsSite, ShareSite)}
