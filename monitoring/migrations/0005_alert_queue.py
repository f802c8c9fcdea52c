from django.db import migrations, models
from django.db.models import F, Value
from django.db.models.functions import Left, Replace, StrIndex, Substr


def set_queues(apps, schema_editor):
    """Decode the subjects as ``queue_of_subject`` does."""
    alerts = apps.get_model("monitoring", "Alert").objects.using(schema_editor.connection.alias)
    alerts = alerts.filter(subject_kind="queue")
    alerts.exclude(subject__contains=": ").update(vhost="/", queue=F("subject"))
    separator = StrIndex("subject", Value(": "))
    vhost = Replace(Replace(Left("subject", separator - 1), Value("%3A "), Value(": ")), Value("%25"), Value("%"))
    alerts.filter(subject__contains=": ").update(vhost=vhost, queue=Substr("subject", separator + 2))


class Migration(migrations.Migration):
    dependencies = [("monitoring", "0004_alert_relapse")]

    operations = [
        migrations.AddField("alert", "vhost", models.CharField(blank=True, db_default="", default="", max_length=600)),
        migrations.AddField("alert", "queue", models.CharField(blank=True, db_default="", default="", max_length=600)),
        migrations.RunPython(set_queues, migrations.RunPython.noop),
    ]
