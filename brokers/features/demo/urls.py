"""URLs for the demo, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.demo.views import DeployBadReleaseView, LosePrimaryView, StartDemoView, StopDemoView

urlpatterns = [
    path("demo/start/", StartDemoView.as_view(), name="demo-start"),
    path("demo/break/", DeployBadReleaseView.as_view(), name="demo-break"),
    path("demo/standby/", LosePrimaryView.as_view(), name="demo-standby"),
    path("demo/stop/", StopDemoView.as_view(), name="demo-stop"),
]
