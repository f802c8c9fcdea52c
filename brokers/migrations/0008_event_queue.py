from django.db import migrations, models


def set_queues(apps, schema_editor):
    """Leave out ambiguous subjects: "a: b" is the queue b in the virtual host a, or a queue in "/"."""
    events = apps.get_model("brokers", "Event").objects.using(schema_editor.connection.alias)
    events.exclude(subject="").exclude(subject__contains=": ").update(vhost="/", queue=models.F("subject"))


class Migration(migrations.Migration):
    dependencies = [("brokers", "0007_backup_key_id")]

    operations = [
        migrations.AddField("event", "vhost", models.CharField(blank=True, db_default="", default="", max_length=600)),
        migrations.AddField("event", "queue", models.CharField(blank=True, db_default="", default="", max_length=600)),
        migrations.RunPython(set_queues, migrations.RunPython.noop),
    ]
