"""The shop's URLs."""

from django.contrib import admin
from django.urls import include, path

from shop import views

urlpatterns = [
    path("", views.home, name="home"),
    path("orders/<uuid:token>/", views.order, name="order"),
    path("orders/<uuid:token>/pay/", views.pay, name="pay"),
    path("payments/", include("payments.urls")),
    path("admin/", admin.site.urls),
]
