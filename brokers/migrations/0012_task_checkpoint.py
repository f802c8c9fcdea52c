from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("brokers", "0011_runners"),)

    operations = (
        migrations.AddField(
            model_name="tasksubscription",
            name="checkpoint",
            field=models.BinaryField(
                help_text="The offset in the event stream, and the open runs there.", null=True
            ),
        ),
    )
